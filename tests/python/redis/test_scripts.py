"""Scripts get the same replies from zmesh as from Valkey, byte for byte."""

from __future__ import annotations

import random
import re
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from nodes import Cluster

SCRIPTS = r"""
return {1, 2.9, -3.9, 'a\0b', true, false, {{}}, nil, 5}
return {KEYS[1], ARGV[1], #KEYS, #ARGV}
return {ok='fine'}
return {err='MY problem'}
return {double=3.5}
return {big_number='12\r\n3'}
return {verbatim_string={format='md', string='text'}}
return {map={a=1}}
return {set={a=true}}
redis.setresp(3) return {true, false}
return _G
return redis.error_reply('short')
return redis.error_reply('-CODE and text')
return redis.status_reply('PONG')
return redis.sha1hex('text')
return redis.call('get', KEYS[1])
return type(redis.call('get', KEYS[1]))
redis.setresp(3) return type(redis.call('get', KEYS[1]))
redis.call('hset', KEYS[1], 'f', 1) return redis.call('hgetall', KEYS[1])
redis.setresp(3) redis.call('hset', KEYS[1], 'f', 1) return redis.call('hgetall', KEYS[1])
redis.setresp(3) redis.call('sadd', KEYS[1], 'm') return redis.call('smembers', KEYS[1])
redis.setresp(3) redis.call('zadd', KEYS[1], 1.5, 'm') return redis.call('zscore', KEYS[1], 'm')
redis.call('rpush', KEYS[1], 0.1, 2^53, -7, 1/3) return redis.call('lrange', KEYS[1], 0, -1)
redis.call('rpush', KEYS[1], 1798316400000 * 4096) return redis.call('lrange', KEYS[1], 0, -1)
redis.call('set', KEYS[1], 'a') return redis.call('incr', KEYS[1])
redis.call('set', KEYS[1], 'a') return redis.pcall('lpush', KEYS[1], 1)
redis.call('set', KEYS[1], 'a') return {pcall(redis.call, 'incr', KEYS[1])}
redis.call('select', 3) redis.call('set', KEYS[1], 'a') return redis.call('dbsize')
redis.call('set', KEYS[1], 'a', 'px', 1) return redis.call('pttl', KEYS[1])
return redis.call('blpop', KEYS[1], 0)
return redis.call('nothing')
return redis.call('get')
return redis.call('get', {})
return redis.call()
error('plain')
error({err='MY own'})
return nothing
something = 1
redis.call = nil
return 1 +
return {xpcall(function() error('x', 0) end, function(e) return e .. '!' end)}
local f = coroutine.wrap(function(a) return coroutine.yield(a + 1) end) return {f(1), f(5)}
return loadstring('return KEYS[1]')()
local t = {3, 1, 2} table.sort(t) table.insert(t, 1, 9) table.insert(t, 7) table.remove(t, 2) return t
local t = {3, 1, 2} table.sort(t, function(a, b) return a > b end) return {unpack(t, 2)}
return {tostring(1e15), tostring(0.1), string.format('%5.2f %d %q', 1/3, 7, 'a'), ('ab'):rep(3)}
return {string.gsub('hello world', '(o)%s*', '<%1%0%%>')}
return {string.gsub('abc', '%w', {a='1', b=false})}
return {string.gsub('abc', '', function() return 7 end, 3)}
return {('a.b'):find('.', 1, true), ('abc'):find('c', -1), ('abc'):find('', 10)}
return cjson.encode({1, 'a/"\n\1\255', {}, {a=cjson.null}, 0.1, 1e20, 1e-7, 1/3, 1798316400000, true})
return cjson.encode({[1]=1, [3]=3})
return cjson.encode({[1.5]=1})
return {pcall(cjson.encode, {[1]=1, [100]=3})}
return {pcall(cjson.encode, 0/0)}
local it = cjson.decode('{"a": [1, -2.5e3, null, "\\u00e9"], "b": {}}') return cjson.encode(it.a)
return (pcall(cjson.decode, '{"a"'))
return cmsgpack.pack(1, -1, 200, -200, 70000, 2^40, -2^40, 0.5, 0.1, 'a', {}, {1, 2}, {a=true}, nil)
return {cmsgpack.unpack(cmsgpack.pack({1, {2, 'x'}}, -70000, ('y'):rep(300)))}
return {cmsgpack.unpack_one(cmsgpack.pack(1, 2), 0)}
return {pcall(cmsgpack.unpack, '\146\1')}
return {bit.tobit(2^32 + 5), bit.bnot(0), bit.band(7, 12, 4), bit.rshift(-1, 28), bit.arshift(-256, 4)}
return {bit.lshift(1, 33), bit.rol(0x12345678, 8), bit.bswap(1), bit.tohex(255, -4), bit.tohex(-1)}
return struct.pack('>bHi3l<fdc2sx!4i', -1, 2, -3, 4, 0.5, 0.1, 'abc', 'de', 5)
return {struct.unpack('>hBc0s<I', '\255\254\2abcd\0\1\2\3\4')}
return struct.size('!8bdh')
""".strip().splitlines()


class Wire:
    """A connection that returns replies as they are encoded."""

    def __init__(self, connection: socket.socket) -> None:
        self.file = connection.makefile("rwb")
        connection.close()

    def __call__(self, *words: str) -> bytes:
        for command in (words, ("ECHO", "END OF REPLY")):
            self.file.write(b"*%d\r\n" % len(command))
            self.file.writelines(b"$%d\r\n%s\r\n" % (len(it), it.encode()) for it in command)
        self.file.flush()
        lines = list(iter(self.file.readline, b"END OF REPLY\r\n"))
        return b"".join(lines[:-1])


@pytest.fixture
def both(cluster: Cluster, valkey: Path) -> Iterator[list[Wire]]:
    unix = socket.socket(socket.AF_UNIX)
    unix.connect(str(valkey))
    wires = [Wire(socket.create_connection(("127.0.0.1", cluster.ports["n2"]), 60)), Wire(unix)]
    yield wires
    for wire in wires:
        wire.file.close()


def without_name(reply: bytes) -> bytes:
    """Removes the script's hash from an error: Redis 7.2 names it, but Valkey 9 does not."""
    return re.sub(rb" script: \w+, on", b" script: on", reply)


@pytest.mark.parametrize("protocol", ["2", "3"])
def test_scripts_reply_and_write_as_in_valkey(both: list[Wire], protocol: str) -> None:
    def run(wire: Wire, script: str) -> tuple[bytes, bytes]:
        wire("FLUSHALL")
        reply = without_name(wire("EVAL", script, "1", "key", "argument"))
        return reply, b"" if "'px'" in script else wire("TYPE", "key")

    for wire in both:
        wire("HELLO", protocol)
    results = {script: [run(wire, script) for wire in both] for script in SCRIPTS}
    differences = [f"{script}: {it}" for script, it in results.items() if it[0] != it[1]]
    assert not differences, "\n".join(differences)


def test_patterns_match_as_in_valkey(both: list[Wire]) -> None:
    script = """
        local function all(text, pattern)
          local found = {}
          for match in text:gmatch(pattern) do found[#found + 1] = match end
          return {{text:find(pattern)}, {text:match(pattern, 2)}, {text:gsub(pattern, '<%1>')}, found}
        end
        local results = {}
        for at = 1, #ARGV, 2 do
          local ok, result = pcall(all, ARGV[at], ARGV[at + 1])
          results[#results + 1] = ok and result
        end
        return results
    """
    items = "a b . %a %d %W [ab] [^a] [a-c1] []] [%d-] * + - ? ( ) () (a*) (.) %1 %b() %f[%w] ^ $ % ["
    rng = random.Random(1)
    for _ in range(100):
        words = []
        for _ in range(30):
            words += ["".join(rng.choices("aab1 ()]-^", k=rng.randrange(9)))]
            words += ["".join(rng.choices(items.split(), k=rng.randrange(5)))]
        ours, theirs = (wire("EVAL", script, "0", *words) for wire in both)
        assert ours == theirs, words
