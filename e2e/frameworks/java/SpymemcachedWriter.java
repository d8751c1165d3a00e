import java.net.InetSocketAddress;
import java.util.Scanner;
import net.spy.memcached.MemcachedClient;

/** spymemcached with its defaults at the port in PORT, as a writer of ../test_memcached_ledgers.py. */
public class SpymemcachedWriter {
    public static void main(String[] arguments) throws Exception {
        var cache = new MemcachedClient(new InetSocketAddress("127.0.0.1", Integer.parseInt(System.getenv("PORT"))));
        for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
            var words = lines.nextLine().split(" ");
            try {
                Object answer = words[0].equals("incr") ? cache.incr(words[1], 1) : cache.set(words[1], 0, words[2]).get();
                System.out.println(answer);
            } catch (Exception error) {
                System.out.println(error.toString().replaceAll("\\s+", " "));
            }
        }
        cache.shutdown();
    }
}
