import java.net.InetSocketAddress;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import net.spy.memcached.CASResponse;
import net.spy.memcached.ConnectionFactoryBuilder;
import net.spy.memcached.MemcachedClient;

/** spymemcached at the port in PORT. It says `passed`. */
public class Spymemcached {
    static void same(Object got, Object due) {
        if (!Objects.equals(got, due)) throw new AssertionError(got + " instead of " + due);
    }

    public static void main(String[] arguments) throws Exception {
        var address = new InetSocketAddress("127.0.0.1", Integer.parseInt(System.getenv("PORT")));
        // Its timeout of 2.5 s would make the test depend on a quiet machine.
        var cache = new MemcachedClient(new ConnectionFactoryBuilder().setOpTimeout(30_000).build(), List.of(address));
        try {
            // It tells these apart by their flags, and compresses the last one.
            for (Object value : List.of("text", 7, 7L, true, 1.5, List.of(1, 2), "long".repeat(100_000))) {
                same(cache.set("java", 60, value).get(), true);
                same(cache.get("java"), value);
            }
            same(cache.add("java", 0, "x").get(), false);
            long cas = cache.gets("java").getCas();
            same(cache.cas("java", cas, "b"), CASResponse.OK);
            same(cache.cas("java", cas, "x"), CASResponse.EXISTS);
            same(cache.cas("java-none", cas, "x"), CASResponse.NOT_FOUND);
            same(cache.append("java", "c").get() && cache.prepend("java", "a").get(), true);
            same(cache.touch("java", 100).get(), true);
            same(cache.get("java"), "abc");
            same(cache.incr("java-count", 1, 41), 41L);
            same(cache.incr("java-count", 1), 42L);
            same(cache.decr("java-count", 50), 0L);
            Map<String, Object> many = new HashMap<>();
            for (int number = 0; number < 300; number++) many.put("java-" + number, number);
            many.forEach((key, value) -> cache.set(key, 0, value));
            same(cache.getBulk(many.keySet()), many);
            same(cache.delete("java").get(), true);
            same(cache.getStats().values().iterator().next().containsKey("get_hits"), true);
            same(cache.flush().get(), true);
            same(cache.get("java-1"), null);
            System.out.println("passed");
        } finally {
            cache.shutdown();
        }
    }
}
