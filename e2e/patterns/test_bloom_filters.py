"""docs/use/bloom.md: its code, and the other commands as redis-py and node-redis send and read them."""

import pages
import pytest
import redis

PAGE = "use/bloom.md"


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py(playground, cache, protocol):
    cache.delete("users", "few")
    with redis.RedisCluster("127.0.0.1", playground.port, protocol=protocol, decode_responses=True) as client:
        assert pages.run_python(PAGE, client)["known"] == [1, 0]
        filters = client.bf()
        assert [filters.add("users", "alan"), filters.add("users", "alan"), filters.exists("users", "alan")] == [
            1,
            0,
            1,
        ]
        assert filters.card("users") == 3
        assert filters.info("users")["capacity" if protocol == 2 else "Capacity"] == 1_000_000
        assert filters.insert("few", ["a", "b"], capacity=2, error=0.001, noScale=True) == [1, 1]
        with pytest.raises(redis.ResponseError, match="non scaling filter is full"):
            filters.add("few", "c")


@pytest.mark.parametrize("protocol", [2, 3])
def test_node_redis(playground, cache, protocol):
    cache.delete("products", "grows")
    before = f"""import {{ createCluster }} from 'redis'
        const rootNodes = [{{ url: 'redis://127.0.0.1:{playground.port}' }}]
        const cache = await createCluster({{ rootNodes, RESP: {protocol} }}).connect()"""
    after = """const inserted = await cache.bf.insert('grows', ['a', 'a'], { CAPACITY: 1, ERROR: 0.001, EXPANSION: 4 })
        const answers = [...known, ...inserted, await cache.bf.add('grows', 'b'), await cache.bf.exists('grows', 'c')]
        console.log(JSON.stringify([answers.join(), await cache.bf.card('grows'), await cache.bf.info('grows')]))
        await cache.close()"""
    answers, count, info = pages.run_javascript(PAGE, before, after)
    assert (answers, count) == ("true,false,true,false,true,false", 2)
    assert (info["Capacity"], info["Number of filters"], info["Size"]) == (5, 2, cache.strlen("grows"))
