package rocketcluster.clients;

import static rocketcluster.clients.Checks.NUMBERS;
import static rocketcluster.clients.Checks.await;
import static rocketcluster.clients.Checks.repeat;

import java.time.Duration;
import java.util.List;
import java.util.function.Consumer;
import java.util.function.Function;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.cloud.stream.function.StreamBridge;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.messaging.support.MessageBuilder;

/** An application with Spring Cloud Stream: a function between two topics, and a consumer of the second one. */
@Configuration
@EnableAutoConfiguration
public class SpringCloudStream {
    private static final String IN = "stream_in";
    private static final String OUT = "stream_out";

    @Bean
    public Function<String, String> upper() {
        return String::toUpperCase;
    }

    @Bean
    public Consumer<String> sink() {
        return body -> Checks.receive(OUT, body);
    }

    public static void main(String[] arguments) throws Exception {
        Checks checks = new Checks(arguments);
        checks.create("MIXED", IN, OUT);
        String bindings = "--spring.cloud.stream.bindings.";
        StreamBridge bridge = SpringApplication.run(SpringCloudStream.class, "--spring.cloud.stream.rocketmq.binder.name-server=" + checks.namesrv,
            "--spring.cloud.function.definition=upper;sink", bindings + "upper-in-0.destination=" + IN, bindings + "upper-in-0.group=" + IN,
            bindings + "upper-out-0.destination=" + OUT, bindings + "sink-in-0.destination=" + OUT, bindings + "sink-in-0.group=" + OUT).getBean(StreamBridge.class);
        // The first send makes the binding.
        repeat(() -> bridge.send(IN, "first"));
        checks.scenario("function", () -> {
            for (String body : NUMBERS) {
                repeat(() -> bridge.send(IN, body));
            }
            await(OUT, NUMBERS.stream().map(String::toUpperCase).toList());
            await(OUT, List.of("FIRST"));
        });
        checks.scenario("delay-levels", () -> Checks.delayed(OUT, "LATER", Duration.ofSeconds(5), () -> bridge.send(IN, MessageBuilder.withPayload("later").setHeader("DELAY", 2).build())));
        checks.finish();
    }
}
