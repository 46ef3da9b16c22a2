"""Built-in graders, which compare a completion with a reference answer."""
