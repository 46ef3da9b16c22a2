"""Move what older releases stored of a home's runs into the table of curves, once for each recipe."""

import contextlib
from collections.abc import Sequence

from p2prl.core.context import NodeContext
from p2prl.core.runs import stored_recipes
from p2prl.errors import StoreError
from p2prl.evaluation.curves.curve_writer import CurveWriter, Link, is_imported, older_scores_file
from p2prl.node.storage.stored_versions import versions_of
from p2prl.recipe import Recipe
from p2prl.runtime.database import Database
from p2prl.versions.store import Versions


def migrate_curves(context: NodeContext, database: Database, versions: Versions) -> None:
    """Raises StoreError if that fails for the running recipe. The others are tried again at the next start."""
    if not is_imported(database.run, context.swarm):
        last_head = versions.table.head()  # Its weights may be missing for now.
        chain = versions.stored_history(last_head if last_head in versions.tree else versions.head_id)
        _migrate(context, database, context.recipe, [*chain][::-1])
    parents = (link.parent for link in context.lineage.path_to(context.swarm))
    for recipe in (*parents, *(run.recipe for run in stored_recipes(context.home))):
        if not is_imported(database.run, recipe.swarm_id):
            with contextlib.suppress(StoreError):
                _migrate(context, database, recipe, versions_of(context.home, recipe, "").links())


def _migrate(context: NodeContext, database: Database, recipe: Recipe, chain: Sequence[Link]) -> None:
    home = context.home.of(recipe.swarm_id)
    if chain:
        context.log.info(
            "moving a run's curves into the database", recipe=recipe.name, versions=chain[-1][1].version.step
        )
    with database.durable():
        CurveWriter(database, recipe, context.me).import_older(home, chain)
    # Its scores name no weights, so they must not be read again once the chain may have changed.
    with contextlib.suppress(OSError):
        older_scores_file(home).rename(f"{older_scores_file(home)}.before-8")
