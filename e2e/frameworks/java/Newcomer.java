import io.lettuce.core.cluster.RedisClusterClient;
import org.redisson.Redisson;
import org.redisson.config.Config;

/** The libraries that read CLUSTER NODES find the cluster from a retired member, and count once each. In: CLUSTER_PORT. */
public class Newcomer {
    public static void main(String[] arguments) {
        var address = "redis://127.0.0.1:" + System.getenv("CLUSTER_PORT");
        try (var lettuce = RedisClusterClient.create(address)) {
            System.out.println(lettuce.connect().sync().incr("newcomers"));
            lettuce.refreshPartitions();
            for (var member : lettuce.getPartitions()) {
                if (address.endsWith(":" + member.getUri().getPort())) throw new IllegalStateException("it keeps " + member);
            }
        }
        var config = new Config();
        config.useClusterServers().addNodeAddress(address);
        var redisson = Redisson.create(config);
        try {
            System.out.println(redisson.getAtomicLong("newcomers").incrementAndGet());
        } finally {
            redisson.shutdown();
        }
    }
}
