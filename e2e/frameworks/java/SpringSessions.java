import java.time.Duration;
import org.springframework.context.ApplicationListener;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;
import org.springframework.session.Session;
import org.springframework.session.SessionRepository;
import org.springframework.session.data.redis.config.annotation.web.http.EnableRedisIndexedHttpSession;
import org.springframework.session.events.SessionExpiredEvent;

/** A Spring application that begins a session five times a second, and prints the number of each one of whose end it is told; errors after a `!`. In:
 * PORT, and no cluster protocol. */
public class SpringSessions {
    @Configuration
    @EnableRedisIndexedHttpSession
    static class Application {
        @Bean
        LettuceConnectionFactory connectionFactory() {
            return new LettuceConnectionFactory("127.0.0.1", Integer.parseInt(System.getenv("PORT")));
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
