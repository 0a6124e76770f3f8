import java.util.List;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.core.env.Environment;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RestController;

/** Shows what Spring Cloud Consul has read from the catalog. */
@EnableAutoConfiguration
@RestController
public class Orders {
  private final Environment environment;
  private final DiscoveryClient discovery;

  public Orders(Environment environment, DiscoveryClient discovery) {
    this.environment = environment;
    this.discovery = discovery;
  }

  @GetMapping("/limit")
  public String limit() {
    return environment.getProperty("limit", "none");
  }

  @GetMapping("/web")
  public List<String> web() {
    return discovery.getInstances("web").stream().map(it -> it.getHost()).sorted().toList();
  }

  public static void main(String[] arguments) {
    SpringApplication.run(Orders.class, arguments);
  }
}
