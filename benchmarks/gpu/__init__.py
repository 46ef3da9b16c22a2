"""Whether the GPU path works and fits its memory plan, on a real card or a fake one."""
