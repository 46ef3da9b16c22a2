"""Between text and tokens: tokenizers, chat templates, and a model's marks for thoughts and tool calls."""
