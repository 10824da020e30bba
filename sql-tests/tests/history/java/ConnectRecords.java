import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.JsonNodeFactory;
import io.debezium.transforms.ExtractNewRecordState;
import io.debezium.transforms.outbox.EventRouter;
import java.io.PrintWriter;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.Map;
import org.apache.kafka.connect.data.Struct;
import org.apache.kafka.connect.json.JsonConverter;
import org.apache.kafka.connect.source.SourceRecord;

/**
 * Passes events through the converter and Debezium's transforms at their default settings, and
 * writes the resulting records. The arguments are the output and the file of events.
 */
public class ConnectRecords {
    public static void main(String[] arguments) throws Exception {
        var json = new ObjectMapper().enable(DeserializationFeature.USE_BIG_DECIMAL_FOR_FLOATS);
        json.setNodeFactory(new JsonNodeFactory(true));
        var converter = new JsonConverter();
        var unwrap = new ExtractNewRecordState<SourceRecord>();
        var router = new EventRouter<SourceRecord>();
        converter.configure(Map.of(), false);
        unwrap.configure(Map.of());
        router.configure(Map.of());
        try (var out = new PrintWriter(arguments[0], "UTF-8")) {
            for (var line : Files.readAllLines(Path.of(arguments[1]))) {
                var event = json.readTree(line);
                var topic = event.get("topic").asText();
                var key = converter.toConnectData(topic, json.writeValueAsBytes(event.get("key")));
                var bytes = event.get("value").isNull() ? null : json.writeValueAsBytes(event.get("value"));
                var value = converter.toConnectData(topic, bytes);
                // This fails if a decimal lacks the scale of its schema.
                converter.fromConnectData(topic, value.schema(), value.value());
                var record = new SourceRecord(Map.of(), Map.of(), topic, 0, key.schema(), key.value(), value.schema(), value.value());
                record = topic.endsWith(".outbox") ? router.apply(record) : unwrap.apply(record);
                if (record != null && topic.contains(".main.")) {
                    out.println(json.writeValueAsString(Arrays.asList(record.topic(), plain(record.key()), plain(record.value()))));
                }
            }
        }
    }

    static Object plain(Object value) {
        if (!(value instanceof Struct struct)) {
            return value;
        }
        var members = new LinkedHashMap<String, Object>();
        struct.schema().fields().forEach(field -> members.put(field.name(), plain(struct.get(field))));
        return members;
    }
}
