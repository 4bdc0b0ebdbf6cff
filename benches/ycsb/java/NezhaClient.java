package nezha.ycsb;

import com.google.protobuf.ByteString;
import com.google.protobuf.CodedInputStream;
import com.google.protobuf.CodedOutputStream;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Status.Code;
import io.grpc.StatusRuntimeException;
import java.io.IOException;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.EnumSet;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.Vector;
import java.util.concurrent.TimeUnit;
import java.util.function.Function;
import nezha.v1.DeleteRequest;
import nezha.v1.GetRequest;
import nezha.v1.GetResponse;
import nezha.v1.KvServiceGrpc;
import nezha.v1.KvServiceGrpc.KvServiceBlockingStub;
import nezha.v1.Precondition;
import nezha.v1.PutRequest;
import nezha.v1.Row;
import nezha.v1.ScanRequest;
import site.ycsb.ByteArrayByteIterator;
import site.ycsb.ByteIterator;
import site.ycsb.DB;
import site.ycsb.DBException;
import site.ycsb.Status;

/**
 * The Java YCSB's binding for Nezha. docs/using/ycsb.md explains how to build and run it.
 *
 * <p>As in {@code kvctl bench ycsb}, a record is one value under the key {@code TABLE:KEY}, and reads are
 * linearizable. YCSB creates one instance per thread, so each thread has its own connection.
 */
public final class NezhaClient extends DB {
  /** Errors that another member, or a later attempt, may not return. */
  private static final Set<Code> RETRYABLE =
      EnumSet.of(
          Code.UNAVAILABLE,
          Code.DEADLINE_EXCEEDED,
          Code.RESOURCE_EXHAUSTED,
          Code.ABORTED,
          // gRPC reports some broken connections with these two.
          Code.CANCELLED,
          Code.UNKNOWN);

  /** How long a call is retried after its first failure: enough for several elections. */
  private static final Duration RETRY_TIME = Duration.ofSeconds(10);

  private static final Duration RETRY_DELAY = Duration.ofMillis(50);

  private String[] endpoints;
  private long timeoutSeconds;
  private boolean writeAllFields;

  /** The index of the endpoint that {@link #channel} leads to. */
  private int current;

  private ManagedChannel channel;

  /** This thread's latest read, which saves a read-modify-write from reading its record twice. */
  private Read lastRead;

  private record Read(ByteString key, GetResponse response) {}

  private interface Operation {
    Status run(ByteString key) throws IOException, InterruptedException;
  }

  @Override
  public void init() throws DBException {
    endpoints = property("nezha.endpoints", "127.0.0.1:7379", "[^,]+:\\d+(,[^,]+:\\d+)*", "HOST:PORT,...")
        .split(",");
    timeoutSeconds = Long.parseLong(property("nezha.timeout", "30", "[1-9]\\d{0,8}", "seconds, at least 1"));
    writeAllFields = Boolean.parseBoolean(getProperties().getProperty("writeallfields"));
    connect();
  }

  @Override
  public void cleanup() {
    channel.shutdownNow();
  }

  @Override
  public Status read(String table, String name, Set<String> fields, Map<String, ByteIterator> result) {
    return run("read", table, name, key -> {
      GetResponse response = get(key);
      lastRead = new Read(key, response);
      if (!response.getFound()) {
        return Status.NOT_FOUND;
      }
      result.putAll(select(decode(response.getValue()), fields));
      return Status.OK;
    });
  }

  @Override
  public Status scan(
      String table, String name, int rows, Set<String> fields, Vector<HashMap<String, ByteIterator>> result) {
    return run("scan", table, name, key -> {
      ScanRequest request =
          ScanRequest.newBuilder().setPrefix(keyOf(table, "")).setStart(key).setLimitRows(rows).build();
      for (Row row : call(stub -> readRows(stub, request))) {
        result.add(select(decode(row.getValue()), fields));
      }
      return Status.OK;
    });
  }

  @Override
  public Status insert(String table, String name, Map<String, ByteIterator> values) {
    return run("insert", table, name, key -> overwrite(key, drain(values)));
  }

  @Override
  public Status update(String table, String name, Map<String, ByteIterator> values) {
    return run("update", table, name, key -> {
      Map<String, byte[]> fields = drain(values);
      return writeAllFields ? overwrite(key, fields) : merge(key, fields);
    });
  }

  @Override
  public Status delete(String table, String name) {
    return run("delete", table, name, key -> {
      // A missing key is no error, because an attempt whose response was lost may have deleted it.
      call(stub -> stub.delete(DeleteRequest.newBuilder().setKey(key).build()));
      return Status.OK;
    });
  }

  private Status overwrite(ByteString key, Map<String, byte[]> fields)
      throws IOException, InterruptedException {
    PutRequest request = PutRequest.newBuilder().setKey(key).setValue(encode(fields)).build();
    call(stub -> stub.put(request));
    return Status.OK;
  }

  /** Replaces some fields with a compare-and-swap, so that concurrent updates of the others are not lost. */
  private Status merge(ByteString key, Map<String, byte[]> changes) throws IOException, InterruptedException {
    boolean wasJustRead = lastRead != null && lastRead.key().equals(key) && lastRead.response().getFound();
    GetResponse old = wasJustRead ? lastRead.response() : get(key);
    lastRead = null;
    while (old.getFound()) {
      Map<String, byte[]> fields = decode(old.getValue());
      fields.putAll(changes);
      Precondition unchanged =
          Precondition.newBuilder().setModRevision(old.getMetadata().getModRevision()).build();
      PutRequest request =
          PutRequest.newBuilder().setKey(key).setValue(encode(fields)).setPrecondition(unchanged).build();
      if (call(stub -> stub.put(request)).getSucceeded()) {
        return Status.OK;
      }
      old = get(key);
    }
    return Status.NOT_FOUND;
  }

  private GetResponse get(ByteString key) throws InterruptedException {
    return call(stub -> stub.get(GetRequest.newBuilder().setKey(key).build()));
  }

  private static List<Row> readRows(KvServiceBlockingStub stub, ScanRequest request) {
    List<Row> rows = new ArrayList<>();
    stub.scan(request).forEachRemaining(chunk -> rows.addAll(chunk.getRowsList()));
    return rows;
  }

  /** Runs an operation on one record. Prints the cause of a failure, because YCSB only counts them. */
  private Status run(String verb, String table, String name, Operation operation) {
    String failure = "cannot " + verb + " " + table + ":" + name;
    try {
      return operation.run(keyOf(table, name));
    } catch (StatusRuntimeException error) {
      String cause = error.getCause() == null ? "" : ": " + error.getCause().getMessage();
      System.err.println(failure + " at " + endpoints[current] + ": " + error.getMessage() + cause);
      return Status.ERROR;
    } catch (IOException error) {
      System.err.println(failure + ": found a value that this binding did not write; load another table");
      return Status.UNEXPECTED_STATE;
    } catch (InterruptedException error) {
      Thread.currentThread().interrupt();
      return Status.ERROR;
    }
  }

  /**
   * Makes a call, and repeats it at the next member if it fails. A write whose response was lost can take
   * effect twice, which a benchmark tolerates but an application may not.
   */
  private <T> T call(Function<KvServiceBlockingStub, T> method) throws InterruptedException {
    Instant giveUp = null;
    while (true) {
      try {
        return method.apply(
            KvServiceGrpc.newBlockingStub(channel).withDeadlineAfter(timeoutSeconds, TimeUnit.SECONDS));
      } catch (StatusRuntimeException error) {
        if (giveUp == null) {
          giveUp = Instant.now().plus(RETRY_TIME);
        }
        if (!RETRYABLE.contains(error.getStatus().getCode()) || Instant.now().isAfter(giveUp)) {
          throw error;
        }
      }
      channel.shutdownNow();
      current = (current + 1) % endpoints.length;
      connect();
      Thread.sleep(RETRY_DELAY.toMillis());
    }
  }

  private void connect() {
    channel =
        ManagedChannelBuilder.forTarget("dns:///" + endpoints[current].strip())
            .usePlaintext()
            // By default, gRPC refuses responses above 4 MiB.
            .maxInboundMessageSize(Integer.MAX_VALUE)
            .build();
  }

  private String property(String name, String fallback, String pattern, String expected) throws DBException {
    String value = getProperties().getProperty(name, fallback).strip();
    if (!value.matches(pattern)) {
      throw new DBException("invalid property " + name + "=" + value + ": expected " + expected);
    }
    return value;
  }

  private static ByteString keyOf(String table, String name) {
    return ByteString.copyFromUtf8(table + ":" + name);
  }

  /** Encodes a record: each field's name and then its content, both prefixed with a varint length. */
  private static ByteString encode(Map<String, byte[]> fields) throws IOException {
    ByteString.Output value = ByteString.newOutput();
    CodedOutputStream output = CodedOutputStream.newInstance(value);
    for (Map.Entry<String, byte[]> field : fields.entrySet()) {
      output.writeStringNoTag(field.getKey());
      output.writeByteArrayNoTag(field.getValue());
    }
    output.flush();
    return value.toByteString();
  }

  private static Map<String, byte[]> decode(ByteString value) throws IOException {
    Map<String, byte[]> fields = new HashMap<>();
    CodedInputStream input = value.newCodedInput();
    while (!input.isAtEnd()) {
      fields.put(input.readStringRequireUtf8(), input.readByteArray());
    }
    return fields;
  }

  /** Copies YCSB's values, which can be read only once, so that a retry can send them again. */
  private static Map<String, byte[]> drain(Map<String, ByteIterator> values) {
    Map<String, byte[]> fields = new HashMap<>();
    values.forEach((name, content) -> fields.put(name, content.toArray()));
    return fields;
  }

  /** Returns the wanted fields in YCSB's form; null selects all of them. */
  private static HashMap<String, ByteIterator> select(Map<String, byte[]> fields, Set<String> wanted) {
    HashMap<String, ByteIterator> selected = new HashMap<>();
    fields.forEach((name, content) -> {
      if (wanted == null || wanted.contains(name)) {
        selected.put(name, new ByteArrayByteIterator(content));
      }
    });
    return selected;
  }
}
