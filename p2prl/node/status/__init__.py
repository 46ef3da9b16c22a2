"""What a running node shows to its page and the command line, and the requests that it takes from them."""
