import com.google.protobuf.Any;
import com.google.protobuf.ByteString;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.rpc.ErrorInfo;
import io.grpc.Channel;
import io.grpc.ClientInterceptors;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Metadata;
import io.grpc.Status.Code;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.StatusProto;
import io.grpc.stub.MetadataUtils;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.TimeUnit;
import java.util.function.Function;
import quiesce.v1.*;
import quiesce.v1.Record;

/**
 * The essential calls of Quiesce. They work while nodes fail. Arguments: the addresses of the nodes, separated by
 * commas, and the address of the coordinator.
 */
public final class Essentials {
  private final List<Channel> nodes;
  private final Metadata headers = new Metadata();
  private int current;

  private Essentials(List<String> addresses) throws InterruptedException {
    nodes = addresses.stream().map(Essentials::connect).toList();
    var members = call(node -> NodeGrpc.newBlockingStub(node).withDeadlineAfter(5, TimeUnit.SECONDS)
        .listMembers(ListMembersRequest.getDefaultInstance()));
    // A restore creates a cluster with another id, so calls then fail with WRONG_CLUSTER instead of silently returning
    // older data.
    headers.put(Metadata.Key.of("quiesce-cluster-id", Metadata.ASCII_STRING_MARSHALLER), members.getClusterId());
  }

  public static void main(String[] arguments) throws InterruptedException {
    var cluster = new Essentials(List.of(arguments[0].split(",")));
    cluster.createPeople();

    var opened = cluster.call(node -> records(node).openSession(OpenSessionRequest.getDefaultInstance()));
    long session = opened.getSessionId();
    var first = WriteRequest.newBuilder().setDatabase("java").setSessionId(session).setSequence(1);
    first.addOperations(person("Ada")).addOperations(person("Grace"));
    // If the answer is lost, `call` sends the same number again. The cluster applies each number once.
    cluster.call(node -> records(node).write(first.build()));
    var second = WriteRequest.newBuilder().setDatabase("java").setSessionId(session).setSequence(2);
    second.setAcknowledgedThrough(1).addOperations(person("Ada"));
    try {
      cluster.call(node -> records(node).write(second.build()));
    } catch (StatusRuntimeException error) {
      System.out.println("refused: " + errorInfo(error).getReason());
    }

    var key = LookupRequest.newBuilder().setDatabase("java").setIndexName("Person.name");
    key.addKeys(ByteString.copyFromUtf8("[\"Ada\"]"));
    for (Record record : cluster.call(node -> records(node).lookup(key.build())).getMatches(0).getRecordsList()) {
      System.out.println("found: " + record.getBody().toStringUtf8());
    }
    var people = ScanRequest.newBuilder().setDatabase("java").setClassName("Person");
    int count = cluster.call(node -> {
      int found = 0;
      for (var responses = records(node).scan(people.build()); responses.hasNext(); ) {
        found += responses.next().getRecordsCount();
      }
      return found;
    });
    System.out.println("records: " + count);

    // Without setPolicy, the snapshot is kept until you delete it, and is not copied.
    // With a request id, a repeated request would follow the job that the first one started.
    var backup = CreateBackupRequest.newBuilder().setRequestId(UUID.randomUUID().toString()).build();
    var jobs = BackupsGrpc.newBlockingStub(connect(arguments[1])).create(backup);
    while (jobs.hasNext()) {
      // Only the first and the last message contain the job.
      var update = jobs.next();
      System.out.println("backup: " + update.getStep() + " " + update.getJob().getSnapshotId());
    }
    System.exit(0);
  }

  /**
   * Runs a call on one node after another until there is an answer. Any node will do, because it forwards writes to
   * the leader. It must be safe to repeat the call.
   */
  private <T> T call(Function<Channel, T> call) throws InterruptedException {
    var addHeaders = MetadataUtils.newAttachHeadersInterceptor(headers);
    for (int attempt = 1; ; attempt++) {
      try {
        return call.apply(ClientInterceptors.intercept(nodes.get(current), addHeaders));
      } catch (StatusRuntimeException error) {
        if (isFinal(error) || attempt == 100) {
          throw error;
        }
        current = (current + 1) % nodes.size();
        Thread.sleep(100);
      }
    }
  }

  /** Returns whether an error is a final answer. Otherwise the call may succeed later, or its outcome is unknown. */
  private static boolean isFinal(StatusRuntimeException error) {
    Code code = error.getStatus().getCode();
    ErrorInfo info = errorInfo(error);
    return code != Code.UNKNOWN && code != Code.DEADLINE_EXCEEDED
        && info != null && !info.getMetadataOrDefault("retryable", "").equals("true");
  }

  /** Returns the typed error of a failed call, or null if there is none. */
  private static ErrorInfo errorInfo(StatusRuntimeException error) {
    for (Any detail : StatusProto.fromThrowable(error).getDetailsList()) {
      try {
        if (detail.is(ErrorInfo.class)) {
          return detail.unpack(ErrorInfo.class);
        }
      } catch (InvalidProtocolBufferException malformed) {
        throw error;
      }
    }
    return null;
  }

  private static Channel connect(String address) {
    return ManagedChannelBuilder.forTarget(address).usePlaintext().build();
  }

  private static RecordsGrpc.RecordsBlockingStub records(Channel node) {
    // A node that is suspended never answers.
    return RecordsGrpc.newBlockingStub(node).withDeadlineAfter(5, TimeUnit.SECONDS);
  }

  /** Creates a database with a class and a unique index. */
  private void createPeople() throws InterruptedException {
    var name = IndexField.newBuilder().setName("name").setKeyType("STRING");
    var index = IndexDefinition.newBuilder().setName("Person.name").setType("UNIQUE").setClassName("Person");
    index.addFields(name);
    var schema = AlterSchemaRequest.newBuilder().setDatabase("java");
    schema.addChangesBuilder().setCreateClass(ClassDefinition.newBuilder().setName("Person"));
    schema.addChangesBuilder().setCreateIndex(index);
    var request = CreateDatabaseRequest.newBuilder().setName("java").setRequestId("people-1").build();
    call(node -> {
      var databases = DatabasesGrpc.newBlockingStub(node).withDeadlineAfter(5, TimeUnit.SECONDS);
      // With a request id, the call returns the database if an earlier attempt has created it.
      var classes = databases.create(request).getClassesList();
      if (classes.stream().noneMatch(one -> one.getName().equals("Person"))) {
        databases.alterSchema(schema.build());
      }
      return null;
    });
  }

  /** Returns the operation that creates a record. Its body is JSON. */
  private static Operation person(String name) {
    var body = ByteString.copyFromUtf8("{\"@class\": \"Person\", \"name\": \"" + name + "\"}");
    var kind = RecordKind.RECORD_KIND_DOCUMENT;
    var create = Create.newBuilder().setClassName("Person").setKind(kind).setBody(body);
    return Operation.newBuilder().setCreate(create).build();
  }
}
