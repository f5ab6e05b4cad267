"""Topics with a subject index."""

from __future__ import annotations

import pytest

import zmesh


def test_records_are_found_and_removed_by_subject(node: zmesh.Node) -> None:
    log, topic, options = node.log, "indexed", zmesh.SubjectOptions(max_age=3600, max_per_subject=2)
    assert log.configure_subjects(topic, options).options == options
    assert [log.append_to_subject(topic, "eu.tea", "1", id="a", ttl=600) for _ in range(2)] == [0, 0]
    with pytest.raises(zmesh.Conflict, match="offset 0"):
        log.append_to_subject(topic, "eu.tea", "2", expect_last=None)
    assert log.append_to_subject(topic, "eu.tea", "2", expect_last=0) == 1
    log.append_batch(topic, [("eu.tea", "3"), ("us.tea", "4"), ("eu.milk", "5")])
    assert log.subject_counts(topic, "eu.*") == {"eu.milk": 1, "eu.tea": 2}
    assert [log.last_of(topic, "*.milk")] == log.read(topic, 4)

    log.create_group(topic, "us", filter="us.>")
    with log.join(topic, "us") as consumer, next(consumer) as job:
        assert job.record.text == "4"
    assert log.group_status(topic, "us").lag == 0

    assert [log.remove(topic, 4) for _ in range(2)] == [True, False]
    assert log.purge(topic, "eu.>", keep=1) == 1 and log.last_of(topic, "*.milk") is None
    assert [record.offset for record in log.tail(topic, timeout=0.1)] == [2, 3]
    status = log.subject_status(topic)
    assert (status.first, status.next, status.records, status.subjects) == (2, 5, 2, 2)
