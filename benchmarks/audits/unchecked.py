"""Start a node that checks nothing that peers send, to measure what the checks cost: see `checked_swarm`."""

from collections.abc import Sequence

from p2prl.cli.main import main
from p2prl.environments.client import EnvironmentClient
from p2prl.environments.messages import ScoringResult
from p2prl.groups import admission
from p2prl.recipe.sections import SamplingSection
from p2prl.records import Group
from p2prl.runtime import codec


async def believe(client: EnvironmentClient, groups: Sequence[Group]) -> tuple[ScoringResult, ...]:
    return tuple(
        ScoringResult(True, tuple(each.reward for each in group.trajectories), ("",) * len(group.trajectories))
        for group in groups
    )


if __name__ == "__main__":
    codec.verify = lambda *given: True
    admission.examine = lambda *given: ""
    EnvironmentClient.score_groups = believe  # pyright: ignore[reportAttributeAccessIssue]
    SamplingSection.is_verifiable = property(lambda section: False)  # pyright: ignore[reportAttributeAccessIssue]
    main()
