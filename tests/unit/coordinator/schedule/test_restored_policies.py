"""Which of a standby's paused policies a promotion resumes."""

from tests.support.coordinator.health import make_policy


def test_promotion_resumes_only_a_policy_that_no_operator_has_paused() -> None:
    restored = make_policy().reset_for_restored_cluster()
    assert restored.resumes_at_promotion
    assert not restored.pause(1).resumes_at_promotion
    assert not make_policy().pause(1).reset_for_restored_cluster().resumes_at_promotion
    # A later standby of this cluster takes over the policy as an active one.
    assert restored.pause(1).resume(2).reset_for_restored_cluster().resumes_at_promotion
