"""Changes and damages a release while agents call it. No call may fail or be lost."""

import ssl

from release_helpers import wait_for

import pytest

pytestmark = pytest.mark.suite("kubernetes")


def test_rolling_upgrade_leader_deletion_and_volume_loss(release, volumes):
    release.helm()
    with release.under_load():
        before = release.pod_uids()
        release.helm(podAnnotations={"version": "2"})
        assert not set(before) & set(release.pod_uids())

        leader = next(row["node"] for row in release.members() if row["leader"])
        release.run(f"kubectl delete pod/haltgate-{leader}")
        release.wait_for_voters(3)

        raft_id = release.members()[0]["raft_id"]
        before = set(release.pod_uids())
        release.follow("docs/operations/kubernetes.md", "Replace a lost volume")
        wait_for("the new pod", lambda: set(release.pod_uids()) - before)
        release.wait_for_voters(3)
        assert release.members()[0]["raft_id"] != raft_id


def test_scaling_by_helm_upgrade_and_rollback(release, volumes):
    release.helm()
    pods = release.pod_uids()
    with release.under_load():
        for replicas in (5, 3):
            release.helm(replicas=replicas)
            assert [row["voter"] for row in release.members()] == [True] * replicas
        release.run("helm rollback haltgate 2 --wait")
        release.wait_for_voters(5)
        release.admin(f"cluster transfer-leader --to {release.members()[4]['raft_id']}")
        release.run("helm rollback haltgate 1 --wait")
        release.wait_for_voters(3)
    assert release.pod_uids()[:3] == pods


def test_scaling_by_kubectl_apply(release, volumes):
    release.apply()
    with release.under_load():
        for replicas in (5, 3):
            release.apply(replicas=replicas)
            release.wait_for_voters(replicas)


def test_certificate_renewal(release, volumes):
    release.helm()
    pods = release.pod_uids()
    addresses = [release.get(f"pod/haltgate-{node}")["status"]["podIP"] for node in (1, 2, 3)]

    def served():
        return {ssl.get_server_certificate((address, 8443)) for address in addresses}

    with release.under_load():
        before = served()
        release.run_cron_job("certificates")
        wait_for("all nodes to serve new certificates", lambda: not before & served())
    assert release.pod_uids() == pods
