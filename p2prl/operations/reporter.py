"""How an operation reaches its user while it works."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from p2prl.config import NodeConfig
    from p2prl.recipe import Recipe
    from p2prl.runtime.paths import Home


class Reporter:
    """Shows nothing and asks nothing. Subclasses must escape the texts, which may quote data or peers."""

    def note(self, text: str) -> None:
        """Say what the operation does, or what it has decided."""

    def warn(self, text: str) -> None:
        """Point out something that the user may not have intended."""
        self.note(f"! {text}")

    def count_prompts(self, done: int, total: int) -> None:
        """Show how many prompts have their completions."""
        self.note(f"{done} of {total} prompts")

    def confirm(self, question: str) -> bool:
        """Ask a person whether to go on despite the last warnings. Without one, the answer is no."""
        return False

    def ask_consent(self, home: Home, recipe: Recipe, settings: NodeConfig) -> bool | None:
        """Ask whether the recipe's reward code may run here. None means that nobody has answered."""
        return None
