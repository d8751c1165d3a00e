import io.lettuce.core.RedisClient;
import io.lettuce.core.cluster.ClusterClientOptions;
import io.lettuce.core.cluster.ClusterTopologyRefreshOptions;
import io.lettuce.core.cluster.RedisClusterClient;
import io.lettuce.core.pubsub.RedisPubSubAdapter;
import org.redisson.Redisson;
import org.redisson.client.codec.StringCodec;
import org.redisson.config.Config;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.JedisCluster;
import redis.clients.jedis.JedisPooled;
import redis.clients.jedis.JedisPubSub;
import redis.clients.jedis.UnifiedJedis;
import redis.clients.jedis.exceptions.JedisException;

/** Subscribes with the library that it is told, and writes down each message that it hears. In: the library; CLUSTER_PORT, or PORT without the
 * cluster protocol; HOST; AIDED. */
public class Listener {
    static final String CLUSTER_PORT = System.getenv("CLUSTER_PORT");
    static final boolean AIDED = System.getenv("AIDED") != null;
    static final String HOST = System.getenv().getOrDefault("HOST", "127.0.0.1");
    static final String ADDRESS = "redis://" + HOST + ":" + (CLUSTER_PORT != null ? CLUSTER_PORT : System.getenv("PORT"));

    public static void main(String[] arguments) throws Exception {
        switch (arguments[0]) {
            case "jedis" -> jedis();
            case "lettuce" -> lettuce();
            case "redisson" -> redisson();
            default -> throw new IllegalArgumentException(arguments[0]);
        }
        Thread.currentThread().join();
    }

    /** Its subscribe() lasts as long as the connection, so applications call it in a loop. */
    static void jedis() throws InterruptedException {
        var address = HostAndPort.from(ADDRESS.substring("redis://".length()));
        UnifiedJedis client = CLUSTER_PORT != null ? new JedisCluster(address) : new JedisPooled(address);
        for (;;) {
            try {
                client.subscribe(new JedisPubSub() {
                    @Override
                    public void onMessage(String channel, String message) {
                        System.out.println(message);
                    }
                }, "news");
                throw new AssertionError("it ended without an error, and the application unsubscribed nothing");
            } catch (JedisException error) {
                System.err.println(error);
                Thread.sleep(100);
                if (AIDED) {
                    // The aid: a JedisCluster subscribes only at the primaries that it knew first.
                    client.close();
                    client = new JedisCluster(address);
                }
            }
        }
    }

    static void lettuce() {
        var listener = new RedisPubSubAdapter<String, String>() {
            @Override
            public void message(String channel, String message) {
                System.out.println(message);
            }
        };
        if (CLUSTER_PORT == null) {
            var connection = RedisClient.create(ADDRESS).connectPubSub();
            connection.addListener(listener);
            connection.sync().subscribe("news");
            return;
        }
        var client = RedisClusterClient.create(ADDRESS);
        if (AIDED) {
            // The aid: this library reads the topology once and never again unless it is told to.
            var refresh = ClusterTopologyRefreshOptions.builder().enableAllAdaptiveRefreshTriggers();
            client.setOptions(ClusterClientOptions.builder().topologyRefreshOptions(refresh.build()).build());
        }
        var connection = client.connectPubSub();
        connection.addListener(listener);
        connection.sync().subscribe("news");
    }

    static void redisson() {
        var config = new Config();
        if (CLUSTER_PORT != null) config.useClusterServers().addNodeAddress(ADDRESS);
        else config.useSingleServer().setAddress(ADDRESS);
        var topic = Redisson.create(config).getTopic("news", StringCodec.INSTANCE);
        topic.addListener(String.class, (channel, message) -> System.out.println(message));
    }
}
