import io.lettuce.core.RedisClient;
import java.util.concurrent.Callable;
import org.redisson.Redisson;
import org.redisson.api.RedissonClient;
import org.redisson.client.codec.LongCodec;
import org.redisson.config.Config;
import redis.clients.jedis.JedisPooled;

/** Counts with the library that it is told, and writes down each answer; errors after a `!`. In: the library; CLUSTER_PORT, or PORT without the
 * cluster protocol. */
public class Worker {
    static final String PORT = System.getenv("PORT");

    public static void main(String[] arguments) throws Exception {
        switch (arguments[0]) {
            case "Jedis" -> {
                var client = new JedisPooled("127.0.0.1", Integer.parseInt(PORT));
                work(() -> client.incr("Jedis"));
            }
            case "Lettuce" -> {
                var commands = RedisClient.create("redis://127.0.0.1:" + PORT).connect().sync();
                work(() -> commands.incr("Lettuce"));
            }
            case "Redisson" -> {
                var config = new Config();
                if (PORT != null) config.useSingleServer().setAddress("redis://127.0.0.1:" + PORT);
                else config.useClusterServers().addNodeAddress("redis://127.0.0.1:" + System.getenv("CLUSTER_PORT"));
                var client = Redisson.create(config);
                for (int worker = 0; worker < 3; worker++) new Thread(() -> work(() -> countUnderLock(client))).start();
            }
            default -> throw new IllegalArgumentException(arguments[0]);
        }
    }

    /** Nobody else may count between the two requests. Who waits for the lock is told of its release by a message. */
    static Long countUnderLock(RedissonClient client) {
        var lock = client.getLock("lock");
        var counter = client.<Long>getBucket("Redisson", LongCodec.INSTANCE);
        lock.lock();
        try {
            Long count = counter.get();
            counter.set(count == null ? 1 : count + 1);
            // Written down before the next one begins.
            System.out.println(counter.get());
        } finally {
            lock.unlock();
        }
        return null;
    }

    static void work(Callable<Long> count) {
        for (;;) {
            try {
                Long answer = count.call();
                if (answer != null) System.out.println(answer);
                Thread.sleep(20);
            } catch (Exception error) {
                var text = new StringBuilder("!");
                for (Throwable at = error; at != null; at = at.getCause()) text.append(' ').append(at);
                System.out.println(text.toString().replace('\n', ' '));
            }
        }
    }
}
