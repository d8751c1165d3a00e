import io.lettuce.core.cluster.RedisClusterClient;
import java.util.function.BiConsumer;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.JedisCluster;

/** The applications of `timed` that Java runs. */
public class Timed {
    public static void main(String[] arguments) throws InterruptedException {
        String application = arguments[0], address = arguments[1] + ":" + arguments[2];
        BiConsumer<String, String> set = switch (application) {
            case "Jedis" -> new JedisCluster(HostAndPort.from(address))::set;
            case "Lettuce" -> RedisClusterClient.create("redis://" + address).connect().sync()::set;
            default -> throw new IllegalArgumentException(application);
        };
        for (long number = 0; ; number++) {
            long began = System.nanoTime();
            try {
                set.accept(application + ":" + number % 100, Long.toString(number));
                System.out.println((System.nanoTime() - began) / 1e6);
            } catch (RuntimeException error) {
                System.out.println("! " + error.toString().replace('\n', ' '));
            }
            Thread.sleep(50);
        }
    }
}
