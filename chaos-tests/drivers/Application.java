import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.concurrent.locks.LockSupport;

/** Three clients of pgjdbc that commit until they are killed; see README.md. */
public class Application {
    public static void main(String[] arguments) {
        new Thread(() -> work(arguments[0], "short", 0, true)).start();
        new Thread(() -> work(arguments[0], "long", 0.3, true)).start();
        new Thread(() -> work(arguments[0], "visitor", 0, false)).start();
    }

    /** Commits rows, and connects again after each error. */
    static void work(String url, String kind, double sleepS, boolean keepsSession) {
        while (true) {
            try (Connection session = DriverManager.getConnection(url, null, System.getenv("PGPASSWORD"));
                    Statement statement = session.createStatement()) {
                while (true) {
                    statement.execute("INSERT INTO visits SELECT FROM pg_sleep(" + sleepS + ")");
                    System.out.println(kind + " ok");
                    if (!keepsSession) {
                        break;
                    }
                    LockSupport.parkNanos(20_000_000);
                }
            } catch (SQLException error) {
                System.out.println(kind + " " + error.toString().replace('\n', ' '));
            }
            LockSupport.parkNanos(50_000_000);
        }
    }
}
