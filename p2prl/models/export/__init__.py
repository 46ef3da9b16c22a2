"""Write a version as a folder that transformers, peft or Ollama loads."""
