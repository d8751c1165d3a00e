import io.lettuce.core.cluster.ClusterClientOptions;
import io.lettuce.core.cluster.ClusterTopologyRefreshOptions;
import java.time.Duration;
import java.util.List;
import org.springframework.context.ApplicationListener;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.data.redis.connection.RedisClusterConfiguration;
import org.springframework.data.redis.connection.lettuce.LettuceClientConfiguration;
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;
import org.springframework.session.Session;
import org.springframework.session.SessionRepository;
import org.springframework.session.data.redis.config.annotation.web.http.EnableRedisIndexedHttpSession;
import org.springframework.session.events.SessionExpiredEvent;

/** A Spring application that begins a session five times a second, and prints the number of each one of whose end it is told; errors after a `!`. In:
 * CLUSTER_PORT, or PORT without the cluster protocol. */
public class SpringSessions {
    @Configuration
    @EnableRedisIndexedHttpSession
    static class Application {
        @Bean
        LettuceConnectionFactory connectionFactory() {
            if (System.getenv("PORT") != null) return new LettuceConnectionFactory("127.0.0.1", Integer.parseInt(System.getenv("PORT")));
            // Lettuce reads the topology once and never again unless it is told to.
            var refresh = ClusterTopologyRefreshOptions.builder().enablePeriodicRefresh(Duration.ofSeconds(2)).enableAllAdaptiveRefreshTriggers().closeStaleConnections(false);
            var options = ClusterClientOptions.builder().topologyRefreshOptions(refresh.build()).build();
            var cluster = new RedisClusterConfiguration(List.of("127.0.0.1:" + System.getenv("CLUSTER_PORT")));
            return new LettuceConnectionFactory(cluster, LettuceClientConfiguration.builder().clientOptions(options).build());
        }

        @Bean
        ApplicationListener<SessionExpiredEvent> whenOneExpires() {
            return event -> System.out.println("expired " + event.<Session>getSession().getAttribute("number"));
        }
    }

    public static void main(String[] args) throws Exception {
        var context = new AnnotationConfigApplicationContext(Application.class);
        SessionRepository<? extends Session> sessions = context.getBean("sessionRepository", SessionRepository.class);
        for (int number = 0;; number++) {
            try {
                begin(sessions, number);
            } catch (RuntimeException error) {
                // An application would answer with an error page.
                System.out.println("! " + error + " " + error.getCause());
            }
            Thread.sleep(200);
        }
    }

    static <S extends Session> void begin(SessionRepository<S> sessions, int number) {
        S session = sessions.createSession();
        session.setMaxInactiveInterval(Duration.ofSeconds(1));
        session.setAttribute("number", String.valueOf(number));
        sessions.save(session);
        System.out.println("began " + number);
    }
}
