"""A change of options keeps those that it does not name."""

from __future__ import annotations

import dataclasses

import zmesh


def test_topic_keeps_unnamed_options(node: zmesh.Node) -> None:
    options = zmesh.TopicOptions(3600, compact=50, compact_after=600)
    node.log.create("kept", options)
    node.log.configure("kept", zmesh.TopicOptions(record_bytes=4096, max_age=None))
    topic = node.log.topic("kept")
    assert topic
    assert topic.options == dataclasses.replace(options, record_bytes=4096, max_age=None)


def test_queue_keeps_unnamed_options(node: zmesh.Node) -> None:
    assert node.log.configure_queue("kept-queue", until_consumed=False).rejects_when_full
    assert not node.log.configure_queue("kept-queue").until_consumed


def test_subject_index_keeps_unnamed_options(node: zmesh.Node) -> None:
    node.log.configure_subjects("kept-index", zmesh.SubjectOptions(max_per_subject=2))
    status = node.log.configure_subjects("kept-index", zmesh.SubjectOptions(max_records=9))
    assert status.options == zmesh.SubjectOptions(max_per_subject=2, max_records=9)


def test_consumer_group_keeps_unnamed_options(node: zmesh.Node) -> None:
    log = node.log
    log.create_group("kept-group", "g", zmesh.GroupOptions(ack_timeout=60), ordered_by_key=True, update=True)
    log.create_group("kept-group", "g", zmesh.GroupOptions(tries_max=9), update=True)
    # This fails if the consumer group differs.
    log.create_group("kept-group", "g", zmesh.GroupOptions(60, tries_max=9), ordered_by_key=True)
