// Increments a key for ever, and prints each reply.
import java.util.Arrays;
import java.util.stream.Collectors;
import redis.clients.jedis.DefaultJedisClientConfig;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.Jedis;
import redis.clients.jedis.JedisSentinelPool;
import redis.clients.jedis.exceptions.JedisException;

public class WithJedis {
  public static void main(String[] arguments) throws InterruptedException {
    String key = arguments[0];
    var sentinels = Arrays.stream(System.getenv("SENTINELS").split(" "))
        .map(host -> new HostAndPort(host, 6379)).collect(Collectors.toSet());
    var config = DefaultJedisClientConfig.builder().password(System.getenv("REDIS_PASSWORD"));
    var forSentinels = config.build();
    var name = System.getenv().getOrDefault("MASTER_NAME", "mymaster");
    var pool = new JedisSentinelPool(name, sentinels, config.clientName(key).build(), forSentinels);
    while (true) {
      try (Jedis jedis = pool.getResource()) {
        System.out.println(jedis.incr(key));
      } catch (JedisException error) {
        System.err.println(key + " " + error.getMessage());
      }
      Thread.sleep(100);
    }
  }
}
