"""Seeded random writes of every type, among them all that a server rewrites before it replicates them."""

import contextlib
import random
import re
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import redis
from redis.crc import key_slot
from servers import Endpoint

# $x is a key of the kind x, and $k one of any kind. All keys of a line are in one slot. A server that lacks a command
# refuses it. `#` is a small number, TTL is very short or very long, and AT is in the past or the future.
# Two are left out, because of faults in the servers: Redis 8.8 does not replicate XDELEX DELREF of a deleted entry, and
# Valkey 9.1 makes an empty hash when it copies one whose fields have all expired.
WRITES = """
SET $s #; SET $s # NX; SET $s # XX GET PX TTL; SET $s # PXAT AT; SET $s # KEEPTTL; SET $s # IFEQ #; PSETEX $s TTL #
GETEX $s PX TTL; GETEX $s PERSIST; GETDEL $s; GETSET $s #; INCR $s; DECRBY $s #; INCRBYFLOAT $s 0.#; APPEND $s #
INCREX $s BYINT # PX TTL; SETRANGE $b # x; SETBIT $b ## 1; BITFIELD $b INCRBY u5 # #; BITOP XOR $b $b $s
BITOP DIFF $b $b $s; MSET $s # $s #; MSETNX $s # $s #; MSETEX 2 $s # $s # PX TTL; DELEX $s IFNE #; DELIFEQ $s #
DEL $k $k; UNLINK $k; PEXPIRE $k TTL; PEXPIRE $k TTL GT; PEXPIREAT $k AT; PERSIST $k; RENAME $l $l; RENAMENX $h $h
COPY $z $z REPLACE; COPY $x $x; RESTORE $s TTL DUMP REPLACE; RESTORE $s AT DUMP REPLACE ABSTTL
HSET $h # # # #; HSETNX $h # #; HDEL $h #; HINCRBY $h # #; HINCRBYFLOAT $h # 0.#; HPEXPIRE $h TTL FIELDS 2 # #
HPEXPIREAT $h AT FIELDS 1 #; HPERSIST $h FIELDS 1 #; HSETEX $h PX TTL FIELDS 2 # # # #; HGETDEL $h FIELDS 1 #
HSETEX $h FNX PXAT AT FIELDS 1 # #; HGETEX $h PX TTL FIELDS 1 #; HGETEX $h PERSIST FIELDS 1 #
RPUSH $l # # # # # #; LPUSHX $l # #; LPOP $l 2; LSET $l # #; LREM $l -1 #; LINSERT $l AFTER # #; LTRIM $l 1 1#
LMOVE $l $l LEFT RIGHT; LMPOP 2 $l $l RIGHT; SORT $e DESC LIMIT 1 # STORE $l; SORT $e BY nosort STORE $l
SADD $e # # # # # #; SREM $e #; SPOP $e; SPOP $e #; SMOVE $e $e #; SUNIONSTORE $e $e $e; SDIFFSTORE $e $e $e
ZADD $z # # # # # #; ZADD $z GT CH # #; ZINCRBY $z 0.# #; ZPOPMAX $z; ZMPOP 2 $z $z MIN; ZREMRANGEBYSCORE $z # #
ZUNIONSTORE $z 2 $z $e WEIGHTS 1 0.5; ZRANGESTORE $z $z 0 #; GEOADD $g #.# #.# #
GEOSEARCHSTORE $g $g FROMLONLAT # # BYRADIUS 700 km; PFADD $p ## ##; PFMERGE $p $p; PFCOUNT $p
XADD $x #-* f #; XADD $x 9-* f #; XADD $x MAXLEN ~ # LIMIT 100 * f #; XTRIM $x MINID #; XTRIM $x MAXLEN ~ 0 LIMIT 100
XDEL $x 9-#; XSETID $x 9-#; XGROUP CREATE $x g 0 MKSTREAM; XGROUP SETID $x g #; XACK $x g 9-#
XDELEX $x ACKED IDS 1 9-#; XACKDEL $x g IDS 1 9-#; XNACK $x g FAIL IDS 1 9-#; XGROUP DELCONSUMER $x g a
XGROUP CREATECONSUMER $X g a, XREADGROUP GROUP g a COUNT 3 STREAMS $X >; XREADGROUP GROUP g n NOACK STREAMS $x >
XGROUP CREATECONSUMER $X g b, XAUTOCLAIM $X g b 0 0 COUNT 1, XCLAIM $X g b 0 9-#
BLPOP $l 0, BLMOVE $l $l RIGHT LEFT 0, BZPOPMIN $z 0, BLMPOP 0 1 $l LEFT; PUBLISH news #
EVAL redis.call('RPUSH',KEYS[1],redis.call('TIME')[2])redis.call('SPOP',KEYS[2]) 2 $l $e
"""
ACROSS_SLOTS = "; MSET a# # b# #; DEL a# b#; MSETEX 2 a# # b# # NX PX TTL; INCR a#, INCR b#"
ACROSS_DATABASES = "; MOVE $k #; COPY $z $z DB #; SELECT 0; SELECT 1; SWAPDB 0 1; RENAME a# b#"
SHORT_TTL_MS = 5


def write(source: Endpoint, seed: int, count: int = 1_000, lines: str = WRITES) -> None:
    """Commands that a comma joins form a transaction. When it returns, all short lifetimes have ended."""
    rng, choices = random.Random(seed), re.split(r"; |\n(?!;)", lines.strip())
    pipelines = {port: source.raw(port=port).pipeline(transaction=False) for _, port in source.slots()}
    slots, dump = source.slots(), dump_of(source)
    for _ in range(count):
        tag = rng.choice("abcdef")
        pipeline = next(pipelines[port] for owned, port in slots if key_slot(tag.encode()) in owned)
        commands = expand(rng, rng.choice(choices), tag).split(", ")
        # A lost or doubled stretch of the stream shows in this count, whatever later writes do.
        pipeline.incr(f"{{{tag}}}count")
        for command in commands if len(commands) == 1 else ["MULTI", *commands, "EXEC"]:
            pipeline.execute_command(*(dump if word == "DUMP" else word for word in command.split()))
    for pipeline in pipelines.values():
        pipeline.execute(raise_on_error=False)
    time.sleep(2 * SHORT_TTL_MS / 1000)


def expand(rng: random.Random, line: str, tag: str) -> str:
    def replace(found: re.Match[str]) -> str:
        match found[0]:
            case "#":
                return str(rng.randrange(10))
            case "TTL":
                return str(rng.choice([SHORT_TTL_MS, 86_400_000, 90_000_000]))
            case "AT":
                return str(rng.choice([1_000, int(time.time()) * 1000 + 86_400_000]))
            case "$X":
                return f"{{{tag}}}x0"
            case key:
                return f"{{{tag}}}{rng.choice('shlezx') if key == '$k' else key[1]}{rng.randrange(2)}"

    return re.sub(r"#|\bTTL\b|\bAT\b|\$\w", replace, line)


def dump_of(source: Endpoint) -> Any:
    with source.client() as client:
        client.set("dumped", 7)
        return client.dump("dumped")


@contextlib.contextmanager
def repeating(request: Callable[[], Any], every_s: float) -> Iterator[None]:
    """Repeats a request in the background, also if the server refuses it."""
    ended = threading.Event()

    def repeat() -> None:
        while not ended.wait(every_s):
            with contextlib.suppress(redis.RedisError):
                request()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
