from tests.pinned_vllm import install, is_installed

if not is_installed():
    install()
