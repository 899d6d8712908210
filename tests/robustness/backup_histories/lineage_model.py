"""Which history a command may read if the user names no cluster.

The model knows what really happened, and which objects a repository has. It reads none of these objects.
`asker` is the cluster that runs a recovery or a query. None stands for a restore, which has only the repository.
"""

from quiesce.v1.recovery_target_pb2 import RecoveryTarget, ResolvedTarget
from tests.robustness.backup_histories.world import BackupHistory, Cluster, DamageableObjects, Promotion


class LineageModel:
    def __init__(self, world: BackupHistory, site: DamageableObjects) -> None:
        self.world = world
        self.site = site

    def has_marker(self, promotion: Promotion) -> bool:
        return any(map(self.site.is_intact, promotion.marker_names))

    def list_known_promotions(self, cluster: Cluster, asker: Cluster | None) -> list[Promotion]:
        """Return the promotions at which a command must let the history of a cluster end."""
        promotions = [promotion for promotion in self.world.promotions if promotion.old is cluster]
        if asker is not None:
            own = [promotion for promotion in promotions if promotion.new.id in asker.lineage.cluster_ids]
            return own or list(filter(self.has_marker, promotions))
        # A damaged marker is a reason for doubt, too.
        return [
            promotion
            for promotion in promotions
            if self.site.has_manifest(promotion.new) or self.site.objects.keys() & promotion.marker_names
        ]

    def is_replaced_by(self, old: Cluster, cluster: Cluster) -> bool:
        return any(
            promotion.old is old and promotion.new.id in cluster.lineage.cluster_ids and self.has_marker(promotion)
            for promotion in self.world.promotions
        )

    def is_single_history(self) -> bool:
        """Return whether each cluster has replaced the one before it, and the repository has all the markers."""
        promotions = self.world.promotions
        replaced_ids = {promotion.old.id for promotion in promotions}
        is_chain = len(replaced_ids) == len(self.world.clusters) - 1
        has_damage = any(name.startswith("promotions") for name in self.site.damaged)
        is_announced = all(self.site.is_intact(promotion.marker_names[0]) for promotion in promotions)
        return is_chain and is_announced and not has_damage

    def check_choice(
        self, cluster: Cluster, target: RecoveryTarget, point: ResolvedTarget, asker: Cluster | None
    ) -> None:
        """Check that a target may be answered from the history of a cluster. An empty target stands for `latest`."""
        for promotion in self.list_known_promotions(cluster, asker):
            assert not target.end, "the end is that of a replaced cluster"
            assert point.position.index <= promotion.last.log_index, "the position is after the takeover"
            assert self.world.excursions or target.time_ms <= promotion.last.true_ms, "the time is after the takeover"
        if asker is not None:
            return
        for promotion in self.world.promotions:
            is_fork = (
                cluster.lineage.descends_from(promotion.old.id) and promotion.new.id not in cluster.lineage.cluster_ids
            )
            is_visible = self.has_marker(promotion) and self.site.has_manifest(promotion.old)
            assert not (is_fork and is_visible), "another cluster has replaced the ancestor"
        for original, trial in self.world.trials:
            if trial.id in cluster.lineage.cluster_ids and self.site.has_manifest(original) and not self.site.damaged:
                assert trial.id not in self.world.seen_trials[self.site.location], "production has seen this trial"
                assert not target.ListFields() or self.world.excursions, "a trial is chosen"
