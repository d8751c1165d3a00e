import io.lettuce.core.ReadFrom;
import io.lettuce.core.RedisClient;
import io.lettuce.core.RedisURI;
import io.lettuce.core.codec.StringCodec;
import io.lettuce.core.masterreplica.MasterReplica;
import java.util.Set;
import java.util.function.LongSupplier;
import org.redisson.Redisson;
import org.redisson.config.Config;
import redis.clients.jedis.JedisSentinelPool;

/** Counts at the primary that a Sentinel names, prints each count, and exits at the first error. In: the library; SENTINEL_PORT, PASSWORD. */
public class SentinelWorker {
    static final String SENTINEL = "127.0.0.1:" + System.getenv("SENTINEL_PORT");
    static final String PASSWORD = System.getenv("PASSWORD");

    public static void main(String[] arguments) {
        try {
            for (var counter = counter(arguments[0]); ; Thread.sleep(20)) System.out.println(counter.getAsLong());
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
    }

    static LongSupplier counter(String library) {
        var uri = RedisURI.create("redis-sentinel://" + PASSWORD + "@" + SENTINEL + "#mymaster");
        switch (library) {
            case "Lettuce" -> {
                var commands = RedisClient.create(uri).connect().sync();
                return () -> commands.incr(library);
            }
            case "Lettuce-MasterReplica" -> {
                var connection = MasterReplica.connect(RedisClient.create(), StringCodec.UTF8, uri);
                connection.setReadFrom(ReadFrom.REPLICA_PREFERRED);
                return () -> {
                    connection.sync().incr(library);
                    return Long.parseLong(connection.sync().get(library));
                };
            }
            case "Jedis" -> {
                var client = new JedisSentinelPool("mymaster", Set.of(SENTINEL), PASSWORD).getResource();
                return () -> client.incr(library);
            }
            case "Redisson" -> {
                var config = new Config();
                var servers = config.useSentinelServers().addSentinelAddress("redis://" + SENTINEL);
                servers.setMasterName("mymaster").setPassword(PASSWORD).setCheckSentinelsList(false);
                return Redisson.create(config).getAtomicLong(library)::incrementAndGet;
            }
            default -> throw new IllegalArgumentException(library);
        }
    }
}
