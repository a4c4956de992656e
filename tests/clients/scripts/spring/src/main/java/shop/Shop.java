package shop;

import java.util.List;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.cloud.client.loadbalancer.LoadBalancerClient;
import org.springframework.cloud.context.config.annotation.RefreshScope;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestTemplate;

/** Registers itself, discovers other services, and follows a setting while it runs. */
@SpringBootApplication
public class Shop {
  public static void main(String[] args) {
    SpringApplication.run(Shop.class, args);
  }

  /** Returns the current value of the setting. */
  @RestController
  @RefreshScope
  public static class Color {
    @Value("${color:none}")
    private String color;

    @GetMapping("/color")
    public String color() {
      return color;
    }
  }

  /** Calls a service through Spring's load balancer. */
  @RestController
  public static class Calls {
    private final LoadBalancerClient balancer;
    private final RestTemplate client = new RestTemplate();

    public Calls(LoadBalancerClient balancer) {
      this.balancer = balancer;
    }

    @GetMapping("/call/{service}")
    public String call(@PathVariable("service") String service) {
      return client.getForObject(balancer.choose(service).getUri(), String.class);
    }
  }

  /** Returns the ports of a service's instances. */
  @RestController
  public static class Ports {
    private final DiscoveryClient services;

    public Ports(DiscoveryClient services) {
      this.services = services;
    }

    @GetMapping("/ports/{service}")
    public List<Integer> ports(@PathVariable("service") String service) {
      return services.getInstances(service).stream().map(instance -> instance.getPort()).sorted().toList();
    }
  }
}
