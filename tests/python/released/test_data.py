"""The first promise: what any release has stored opens whole, and can be used further."""

import json

import pytest
from cluster import JOINING, Cluster, Mirror
from content import assert_holds, differences, stored_by
from releases import RELEASES, Release
from sandbox import BUSY_MACHINE, Command, Sandbox, eventually_equal

FULL = pytest.mark.full
# A majority reaches this feature level without the other members.
LEVEL_FLOOR = 7


def full(value: object) -> object:
    return pytest.param(value, marks=FULL)


def having(copy: str) -> list[Release]:
    return [release for release in RELEASES if copy in release.copies]


def opened(cluster: Cluster) -> Cluster:
    """The members convert their data when the feature level rises, so this waits for that."""
    cluster.check_directories()
    cluster.start()
    cluster.wait_for_highest_level()
    return cluster


def assert_portable(release: Release, cluster: Cluster) -> None:
    assert_holds(stored_by(release).portable(cluster), release.folder / "portable.json")


def assert_whole(release: Release, cluster: Cluster) -> None:
    assert_portable(release, cluster)
    assert_holds(stored_by(release).local(cluster), release.folder / "local.json")


def use(release: Release, cluster: Cluster) -> None:
    stored_by(release).use_local(cluster)
    stored_by(release).use_portable(cluster)


def close(cluster: Cluster) -> None:
    cluster.wait_until_replicas_agree()
    cluster.stop()
    cluster.check_directories()


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_killed_members_open_whole_and_are_used_further(sandbox: Sandbox, release: Release) -> None:
    release.unpack(sandbox.folder)
    cluster = opened(Cluster(sandbox, "killed"))
    assert_whole(release, cluster)
    receipts = (sandbox.folder / "noise").read_text().split()
    stored_by(release).assert_acknowledged(cluster, receipts)
    use(release, cluster)
    close(cluster)


@FULL
@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_stopped_members_open_whole_twice_and_are_used_further(sandbox: Sandbox, release: Release) -> None:
    """The second start reads what this build has added to the directories."""
    release.unpack(sandbox.folder)
    cluster = opened(Cluster(sandbox, "stopped"))
    assert_whole(release, cluster)
    cluster.stop()
    cluster = opened(Cluster(sandbox, "stopped"))
    assert_whole(release, cluster)
    use(release, cluster)
    close(cluster)


@pytest.mark.parametrize("release", [RELEASES[0], *map(full, RELEASES[1:])], ids=str)
@pytest.mark.parametrize("state", ["killed", full("stopped")])
def test_majority_opens_whole_and_an_empty_member_reaches_the_same_state(
    sandbox: Sandbox, release: Release, state: str
) -> None:
    """The empty member replays every entry from the oldest record on, by the rules of its level."""
    release.unpack(sandbox.folder)
    cluster = Cluster(sandbox, state, members=(1, 3))
    cluster.start()
    cluster.wait_for_level(LEVEL_FLOOR)
    assert_whole(release, cluster)
    if state == "killed":
        receipts = (sandbox.folder / "noise").read_text().split()
        stored_by(release).assert_acknowledged(cluster, receipts)
    cluster.run("kv set noise/majority 1")

    cluster.start(2)
    cluster.wait_for_highest_level()
    cluster.add_empty_member()
    cluster.wait_until_replicas_agree()
    rows = cluster.rows("check --online")
    joined = {row["service"] for row in rows if row["node"] == f"n{JOINING}" and row["verdict"] == "same"}
    assert joined == {row["service"] for row in rows}, rows


def restored(sandbox: Sandbox, release: Release, source: str) -> Cluster:
    release.unpack(sandbox.folder)
    cluster = Cluster(sandbox, "stopped").recreated()
    cluster.start()
    cluster.wait_for_highest_level()
    cluster.run(f"restore ../{source}")
    return cluster


@pytest.mark.parametrize("release", having("dump"), ids=str)
def test_dump_is_restored_whole(sandbox: Sandbox, release: Release) -> None:
    assert_portable(release, restored(sandbox, release, "dump.jsonl"))


@FULL
@pytest.mark.parametrize("release", having("backups"), ids=str)
def test_backup_is_restored_whole_and_used_further(sandbox: Sandbox, release: Release) -> None:
    cluster = restored(sandbox, release, "backups")
    assert_portable(release, cluster)
    stored_by(release).use_portable(cluster)
    close(cluster)


@FULL
@pytest.mark.parametrize("release", having("standby"), ids=str)
def test_standby_opens_whole_and_is_promoted_without_its_source(sandbox: Sandbox, release: Release) -> None:
    release.unpack(sandbox.folder)
    standby = opened(Cluster.standby(sandbox))
    assert_portable(release, standby)
    standby.assert_refused("kv set noise/refused 1")

    standby.run_confirmed("mirror promote --all")
    assert_portable(release, standby)
    use(release, standby)
    standby.run("kv set load/promoted 1 --connect tcp://127.0.0.1:7703", token="../stopped/orders.token")
    close(standby)


def mirrored(sandbox: Sandbox, release: Release) -> Mirror:
    release.unpack(sandbox.folder)
    mirror = Mirror(opened(Cluster(sandbox, "stopped")), opened(Cluster.standby(sandbox)))
    mirror.assert_follows()
    return mirror


@FULL
@pytest.mark.parametrize("release", having("standby"), ids=str)
def test_standby_follows_its_source_again(sandbox: Sandbox, release: Release) -> None:
    mirror = mirrored(sandbox, release)
    use(release, mirror.source)
    mirror.assert_follows()


@FULL
def test_pending_erasures_end_in_the_source_and_its_standby(sandbox: Sandbox) -> None:
    [release] = [release for release in RELEASES if release.level == 6]
    mirror = mirrored(sandbox, release)
    clusters = mirror.source, mirror.standby
    directories = [cluster.data_dir(member) for cluster in clusters for member in cluster.members]
    search: Command = ["grep", "--recursive", "--files-with-matches", "erase-me", *directories]
    eventually_equal(lambda: sandbox.attempt(search).stdout, "", "no file has an erased message", 400)
    mirror.assert_follows()


def test_keys_allow_list_and_configuration_keep_their_meaning(sandbox: Sandbox) -> None:
    RELEASES[0].unpack(sandbox.folder)
    # They would override the file.
    for variable in BUSY_MACHINE:
        del sandbox.variables[variable]
    files = Cluster(sandbox, "config", members=())
    for public in files.folder.glob("*.public"):
        assert public.read_text().strip() in files.run(f"key show {public.stem}.key")
    for line, printed in (
        ("key list --allow-list node.allow", "allow.json"),
        ("config print --config zmesh.toml", "config.json"),
    ):
        expected = [json.loads(row) for row in (files.folder / printed).read_text().splitlines()]
        assert list(differences(files.rows(line), expected, printed)) == []
