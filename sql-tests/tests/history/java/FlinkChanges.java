import java.io.PrintWriter;
import java.util.ArrayList;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.shaded.jackson2.com.fasterxml.jackson.databind.ObjectMapper;
import org.apache.flink.table.api.TableEnvironment;

/** Writes the changelog of the table `t` as JSON. The arguments are a file and the table's DDL. */
public class FlinkChanges {
    public static void main(String[] arguments) throws Exception {
        var settings = new Configuration();
        settings.setString("parallelism.default", "1");
        for (var address : new String[] {"rest.bind-address", "jobmanager.bind-host", "taskmanager.bind-host"}) {
            settings.setString(address, "127.0.0.1");
        }
        var tables = TableEnvironment.create(settings);
        var json = new ObjectMapper();
        tables.executeSql(arguments[1]);
        try (var out = new PrintWriter(arguments[0], "UTF-8"); var rows = tables.executeSql("SELECT * FROM t").collect()) {
            while (rows.hasNext()) {
                var row = rows.next();
                var fields = new ArrayList<Object>();
                fields.add(row.getKind().shortString());
                for (int i = 0; i < row.getArity(); i++) {
                    fields.add(row.getField(i));
                }
                out.println(json.writeValueAsString(fields));
            }
        }
        System.exit(0);
    }
}
