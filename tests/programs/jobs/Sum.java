import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicLong;

/** Answers /N with the sum of all N so far. */
public class Sum {
    public static void main(String[] arguments) throws Exception {
        System.setProperty("sun.net.httpserver.idleInterval", "600");
        var sum = new AtomicLong();
        var server = HttpServer.create(new InetSocketAddress(8000), 0);
        server.setExecutor(Executors.newFixedThreadPool(4));
        server.createContext("/", exchange -> {
            long n = Long.parseLong(exchange.getRequestURI().getPath().substring(1));
            if (n % 20 == 0) System.gc();
            byte[] body = Long.toString(sum.addAndGet(n)).getBytes();
            exchange.sendResponseHeaders(200, body.length);
            exchange.getResponseBody().write(body);
            exchange.close();
        });
        server.start();
    }
}
