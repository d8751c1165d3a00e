import io.lettuce.core.RedisClient;
import io.lettuce.core.cluster.ClusterClientOptions;
import io.lettuce.core.cluster.ClusterTopologyRefreshOptions;
import io.lettuce.core.cluster.RedisClusterClient;
import java.time.Duration;
import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.TimeUnit;
import org.redisson.Redisson;
import org.redisson.api.RedissonClient;
import org.redisson.api.TransactionOptions;
import org.redisson.client.codec.LongCodec;
import org.redisson.config.Config;
import redis.clients.jedis.JedisPooled;

/** Counts with the library that it is told, and writes down each answer; errors after a `!`. In: the library; CLUSTER_PORT, or PORT without the
 * cluster protocol. */
public class Worker {
    static final String PORT = System.getenv("PORT");
    static final String ADDRESS = "redis://127.0.0.1:" + (PORT != null ? PORT : System.getenv("CLUSTER_PORT"));

    public static void main(String[] arguments) throws Exception {
        switch (arguments[0]) {
            case "Jedis" -> {
                var client = new JedisPooled("127.0.0.1", Integer.parseInt(PORT));
                work(() -> client.incr("Jedis"));
            }
            case "Lettuce" -> {
                var commands = PORT != null ? RedisClient.create(ADDRESS).connect().sync() : lettuceCluster().connect().sync();
                work(() -> commands.incr("Lettuce"));
            }
            case "Redisson" -> {
                var config = new Config();
                if (PORT != null) config.useSingleServer().setAddress(ADDRESS);
                else config.useClusterServers().addNodeAddress(ADDRESS);
                var client = Redisson.create(config);
                for (int worker = 0; worker < 3; worker++) new Thread(() -> work(() -> countUnderLock(client))).start();
                work(() -> useKinOfLocks(client));
            }
            default -> throw new IllegalArgumentException(arguments[0]);
        }
    }

    /** This library reads the topology once and never again unless it is told to. Each reading asks all members that it knows, retired ones too. */
    static RedisClusterClient lettuceCluster() {
        var client = RedisClusterClient.create(ADDRESS);
        var refresh = ClusterTopologyRefreshOptions.builder().enablePeriodicRefresh(Duration.ofSeconds(1)).enableAllAdaptiveRefreshTriggers();
        // Else it ends the connection to a member that it no longer finds there, also with a request under way.
        refresh.closeStaleConnections(false);
        client.setOptions(ClusterClientOptions.builder().topologyRefreshOptions(refresh.build()).build());
        return client;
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

    /** Each of these is released by a script that publishes. Each round has names of its own, so that one error stays one error. */
    static Long useKinOfLocks(RedissonClient client) throws InterruptedException {
        var name = UUID.randomUUID() + ":";
        var shared = client.getReadWriteLock(name + "shared");
        shared.readLock().lock();
        shared.readLock().unlock();
        shared.writeLock().lock();
        shared.writeLock().unlock();
        check("RReadWriteLock", shared.writeLock().isLocked(), false);

        var semaphore = client.getSemaphore(name + "semaphore");
        semaphore.trySetPermits(1);
        semaphore.acquire();
        semaphore.release();
        check("RSemaphore", semaphore.availablePermits(), 1);

        var latch = client.getCountDownLatch(name + "latch");
        latch.trySetCount(1);
        latch.countDown();
        check("RCountDownLatch", latch.getCount(), 0L);

        // By default a transaction that takes 5 s is given up, as on a busy machine.
        var transaction = client.createTransaction(TransactionOptions.defaults().timeout(1, TimeUnit.MINUTES));
        transaction.getMap(name + "map").put("field", "value");
        transaction.commit();
        check("RTransaction", client.getMap(name + "map").get("field"), "value");

        client.getKeys().delete(name + "semaphore", name + "map");
        System.out.println("released all");
        Thread.sleep(200);
        return null;
    }

    static void check(String what, Object found, Object expected) {
        if (!Objects.equals(found, expected)) throw new IllegalStateException(what + " has " + found + ", not " + expected);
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
