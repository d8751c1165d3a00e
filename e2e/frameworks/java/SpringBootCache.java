import org.springframework.boot.SpringApplication;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.boot.autoconfigure.cache.CacheAutoConfiguration;
import org.springframework.boot.autoconfigure.data.redis.RedisAutoConfiguration;
import org.springframework.cache.CacheManager;
import org.springframework.cache.annotation.EnableCaching;

/** Stores one entry in the cache that the `application.properties` of its working directory configure. */
@EnableCaching
@ImportAutoConfiguration({RedisAutoConfiguration.class, CacheAutoConfiguration.class})
public class SpringBootCache {
    public static void main(String[] arguments) {
        // A class that is run from its source file has a class loader of its own.
        Thread.currentThread().setContextClassLoader(SpringBootCache.class.getClassLoader());
        var application = new SpringApplication(SpringBootCache.class);
        application.setWebApplicationType(WebApplicationType.NONE);
        try (var context = application.run()) {
            context.getBean(CacheManager.class).getCache("pages").put("home", "hello");
        }
    }
}
