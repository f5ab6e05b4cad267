"""Requests that must fail, given the stream `S` on `s.>` with the consumer `A`."""

from __future__ import annotations

from wire import Json
from workload import HOUR, Step, api, define_consumer

STREAMS: list[Json] = [
    {"name": "other"},
    {"subjects": ["s.a"]},
    {"subjects": ["t", "t"]},
    {"subjects": ["t.*", "t.a"]},
    {"subjects": ["t..a"]},
    {"subjects": ["t.>.a"]},
    {"subjects": ["$JS.API.>"]},
    {"subjects": "t"},
    {"retention": "forever"},
    {"storage": "tape"},
    {"discard": 1},
    {"max_msgs": "1"},
    {"max_msgs": 2**64},
    {"max_age": -1},
    {"max_age": 1},
    {"max_age": HOUR, "duplicate_window": 2 * HOUR},
    {"duplicate_window": -1},
    {"num_replicas": 6},
    {"num_replicas": -1},
    {"sealed": True},
    {"deny_purge": True, "allow_rollup_hdrs": True},
    {"discard_new_per_subject": True},
    {"subject_delete_marker_ttl": 1},
    {"unknown_field": 1},
]
CONSUMERS: list[Json] = [
    {"durable_name": "other"},
    {"ack_policy": "some"},
    {"ack_wait": "1s"},
    {"deliver_policy": "by_start_sequence"},
    {"deliver_policy": "by_start_time"},
    {"deliver_policy": "by_start_time", "opt_start_time": "noon"},
    {"deliver_policy": "last_per_subject"},
    {"opt_start_seq": 1},
    {"filter_subject": "s..a"},
    {"filter_subject": "s.a", "filter_subjects": ["s.b"]},
    {"filter_subjects": ["s.*", "s.a"]},
    {"filter_subjects": ["s.a", ""]},
    {"max_deliver": 1, "backoff": [HOUR, HOUR]},
    {"ack_policy": "none", "max_ack_pending": 1, "deliver_subject": "d"},
    {"max_expires": 1},
    {"flow_control": True},
    {"idle_heartbeat": HOUR},
    {"rate_limit_bps": 1},
    {"deliver_subject": "d.*"},
    {"deliver_subject": "s.a"},
    {"deliver_subject": "d", "max_waiting": 1},
    {"deliver_subject": "d", "flow_control": True},
    {"deliver_subject": "d", "idle_heartbeat": 1},
    {"unknown_field": 1},
]
STREAM_UPDATES: list[Json] = [{"retention": "workqueue"}, {"storage": "memory"}, {"name": "T"}]
CONSUMER_UPDATES: list[Json] = [{"ack_policy": "all"}, {"deliver_policy": "new"}, {"deliver_subject": "d"}]
QUERIES: list[Json] = [
    {},
    {"seq": -1},
    {"seq": 1, "last_by_subj": "s.a"},
    {"last_by_subj": "s.a", "next_by_subj": "s.a"},
]
HEADERS: list[Json] = [
    {"Nats-Rollup": "some"},
    {"Nats-TTL": "1h"},
    {"Nats-Schedule": "@at 2100-01-01T00:00:00Z", "Nats-Schedule-Target": "s.b"},
    {"Nats-Expected-Last-Sequence": "x"},
    {"Nats-Expected-Last-Subject-Sequence": "x"},
    {"Nats-Incr": "+1"},
    {"Nats-Batch-Id": "b", "Nats-Batch-Sequence": 1, "Nats-Batch-Commit": 1},
]
METHODS = [
    f"STREAM.{it}.S" for it in ("CREATE", "UPDATE", "INFO", "DELETE", "PURGE", "MSG.GET", "MSG.DELETE")
]
METHODS += [f"CONSUMER.{it}.S.A" for it in ("CREATE", "INFO", "DELETE", "PAUSE")]
METHODS += ["STREAM.NAMES", "STREAM.LIST", "CONSUMER.LIST.S", "DIRECT.GET.S"]

MALFORMED = [
    *(api("STREAM.CREATE.T", {"name": "T"} | it) for it in STREAMS),
    *(api("STREAM.UPDATE.S", {"name": "S", "subjects": ["s.>"]} | it) for it in STREAM_UPDATES),
    *(define_consumer("B", it) for it in CONSUMERS),
    *(define_consumer("A", it) for it in CONSUMER_UPDATES),
    *(api(method, it) for method in ("STREAM.MSG.GET.S", "DIRECT.GET.S") for it in QUERIES),
    *(api(method, it) for method in METHODS for it in ('{"', "[1]")),
    *(api(f"STREAM.{it}.T") for it in ("INFO", "DELETE", "PURGE")),
    *(api(f"CONSUMER.{it}") for it in ("INFO.T.A", "INFO.S.B", "DELETE.S.B", "NAMES.T")),
    *(Step("s.a", "data", it) for it in HEADERS),
    api("STREAM.UPDATE.T", {"name": "T"}),
    api("STREAM.CREATE.a/b", {"name": "a/b"}),
    api("STREAM.PURGE.S", {"seq": 2, "keep": 1}),
    api("STREAM.PURGE.S", {"keep": -1}),
    api("STREAM.PURGE.S", {"subject": "s.b"}),
    api("STREAM.MSG.DELETE.S"),
    api("STREAM.MSG.DELETE.S", {"seq": 0}),
    define_consumer("B", {}, stream_name="T"),
    define_consumer("B", {}, action="replace"),
    api("CONSUMER.MSG.NEXT.S.A", '{"'),
    api("CONSUMER.MSG.NEXT.S.A", {"batch": 1, "expires": HOUR, "idle_heartbeat": HOUR}),
]
