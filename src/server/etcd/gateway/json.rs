//! Converts protobuf messages to JSON, chunk by chunk, so that a large response is never in memory twice. The JSON library
//! would first decode the whole message, and needs several hundred bytes for each key.
//!
//! The JSON is the same as in etcd's gateway: fields have their names in the .proto files, 64-bit integers are strings, and fields with
//! default values are missing. Supports the field types of the etcd API.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use tonic::Status;

/// Approximate size of a chunk.
const CHUNK_BYTES: usize = 64 << 10;
/// Number of bytes that are encoded at once: a multiple of 3, so that no padding is needed before the end.
const BASE64_BYTES: usize = 48 << 10;

/// A message that is being converted.
pub struct JsonEncoder {
    /// The message and the submessages around the current position.
    messages: Vec<OpenMessage>,
    /// Rest of a field with bytes.
    bytes: Option<Bytes>,
}

struct OpenMessage {
    descriptor: MessageDescriptor,
    /// Fields that are not converted yet.
    rest: Bytes,
    /// The last converted field.
    last: Option<FieldDescriptor>,
}

impl OpenMessage {
    fn new(descriptor: MessageDescriptor, encoded: Bytes) -> Self {
        Self {
            descriptor,
            rest: encoded,
            last: None,
        }
    }
}

impl JsonEncoder {
    /// Converts `encoded`, in which the items of each list are adjacent, as prost writes them.
    pub fn new(descriptor: MessageDescriptor, encoded: Bytes) -> Self {
        Self {
            messages: vec![OpenMessage::new(descriptor, encoded)],
            bytes: None,
        }
    }

    /// Appends the next chunk to `json`. Returns whether the message is complete. Errors: the message is invalid.
    pub fn write(&mut self, json: &mut Vec<u8>) -> Result<bool, Status> {
        let end = json.len() + CHUNK_BYTES;
        while json.len() < end {
            if let Some(bytes) = &mut self.bytes {
                let next = bytes.split_to(bytes.len().min(BASE64_BYTES));
                json.extend_from_slice(BASE64_STANDARD.encode(next).as_bytes());
                if bytes.is_empty() {
                    json.push(b'"');
                    self.bytes = None;
                }
            } else if let Some(message) = self.messages.last_mut() {
                if message.last.is_none() {
                    json.push(b'{');
                }
                if message.rest.is_empty() {
                    let was_list = message.last.as_ref().is_some_and(FieldDescriptor::is_list);
                    json.extend_from_slice(if was_list { b"]}" } else { b"}" });
                    self.messages.pop();
                } else {
                    self.write_field(json)?;
                }
            } else {
                return Ok(true);
            }
        }
        Ok(self.messages.is_empty())
    }

    /// Converts the next field of the innermost message. The loop of [`JsonEncoder::write`] converts submessages and bytes.
    fn write_field(&mut self, json: &mut Vec<u8>) -> Result<(), Status> {
        let Some(message) = self.messages.last_mut() else {
            return Ok(());
        };
        let (number, wire_type) = decode_key(&mut message.rest).map_err(invalid)?;
        let field = message.descriptor.get_field(number);
        let field = field.ok_or_else(|| invalid(format!("unknown field {number}")))?;
        if message.last.as_ref() == Some(&field) {
            json.push(b',');
        } else {
            if let Some(last) = &message.last {
                json.extend_from_slice(if last.is_list() { b"]," } else { b"," });
            }
            json.extend_from_slice(format!("\"{}\":", field.name()).as_bytes());
            if field.is_list() {
                json.push(b'[');
            }
        }
        let varint = decode_varint(&mut message.rest).map_err(invalid)?;
        let kind = field.kind();
        message.last = Some(field);
        if wire_type == WireType::Varint {
            let text = match kind {
                Kind::Bool => (varint != 0).to_string(),
                Kind::Int32 | Kind::Uint32 => varint.cast_signed().to_string(),
                Kind::Int64 => format!("\"{}\"", varint.cast_signed()),
                Kind::Uint64 => format!("\"{varint}\""),
                Kind::Enum(values) => match values.get_value(varint as i32) {
                    Some(value) => format!("\"{}\"", value.name()),
                    None => varint.to_string(),
                },
                _ => return Err(invalid(format!("unexpected varint for {kind:?}"))),
            };
            json.extend_from_slice(text.as_bytes());
            return Ok(());
        }
        let len = usize::try_from(varint).unwrap_or(usize::MAX);
        if wire_type != WireType::LengthDelimited || len > message.rest.len() {
            return Err(invalid("a field is truncated"));
        }
        let content = message.rest.split_to(len);
        match kind {
            Kind::Message(descriptor) => self.messages.push(OpenMessage::new(descriptor, content)),
            Kind::Bytes => {
                json.push(b'"');
                self.bytes = Some(content);
            }
            Kind::String => {
                let text = serde_json::to_vec(&String::from_utf8_lossy(&content)).map_err(invalid)?;
                json.extend_from_slice(&text);
            }
            _ => return Err(invalid(format!("unexpected bytes for {kind:?}"))),
        }
        Ok(())
    }
}

fn invalid(error: impl ToString) -> Status {
    Status::internal(format!("invalid response: {}", error.to_string()))
}

#[cfg(test)]
mod tests {
    use nezha_api::etcd::{KeyValue, LeaseStatus, Member, MemberListResponse, RangeResponse, ResponseHeader};
    use nezha_api::etcd::{LeaseLeasesResponse, TxnResponse};
    use prost::Message;
    use prost_reflect::{DescriptorPool, DynamicMessage, SerializeOptions};

    use super::*;

    fn check(name: &str, message: &impl Message) {
        let pool = DescriptorPool::decode(nezha_api::FILE_DESCRIPTOR_SET).unwrap();
        let descriptor = pool.get_message_by_name(&format!("etcdserverpb.{name}")).unwrap();
        let encoded = Bytes::from(message.encode_to_vec());
        let mut chunks = JsonEncoder::new(descriptor.clone(), encoded.clone());
        let mut json = Vec::new();
        loop {
            let mut chunk = Vec::new();
            let is_complete = chunks.write(&mut chunk).unwrap();
            assert!(chunk.len() <= 2 * CHUNK_BYTES + 100, "{}", chunk.len());
            json.append(&mut chunk);
            if is_complete {
                break;
            }
        }
        let message = DynamicMessage::decode(descriptor, encoded).unwrap();
        let mut wanted = Vec::new();
        let options = SerializeOptions::new().use_proto_field_name(true);
        let mut serializer = serde_json::Serializer::new(&mut wanted);
        message.serialize_with_options(&mut serializer, &options).unwrap();
        assert_eq!(
            String::from_utf8(json).unwrap(),
            String::from_utf8(wanted).unwrap()
        );
    }

    #[test]
    fn chunked_json_matches_prost_reflect() {
        let header = Some(ResponseHeader {
            cluster_id: u64::MAX,
            revision: -1,
            ..ResponseHeader::default()
        });
        let pair = |len| KeyValue {
            key: vec![7; len].into(),
            value: vec![255; 3 * len].into(),
            lease: -5,
            ..KeyValue::default()
        };
        let range = RangeResponse {
            header,
            kvs: [0, 1, 2, 3, 100_000, 5].map(pair).into(),
            more: true,
            count: 6,
        };
        check("RangeResponse", &range);
        check("RangeResponse", &RangeResponse::default());
        let responses =
            [range.clone(), RangeResponse::default(), range].map(|range| nezha_api::etcd::ResponseOp {
                response: Some(nezha_api::etcd::response_op::Response::ResponseRange(range)),
            });
        let txn = TxnResponse {
            header: None,
            succeeded: true,
            responses: responses.into(),
        };
        check("TxnResponse", &txn);
        let member = Member {
            id: 3,
            name: "a \"quoted\" name\n".to_owned(),
            peer_ur_ls: vec!["http://a".to_owned(), String::new()],
            is_learner: true,
            ..Member::default()
        };
        let members = MemberListResponse {
            header,
            members: vec![member.clone(), member],
        };
        check("MemberListResponse", &members);
        let leases = LeaseLeasesResponse {
            header,
            leases: vec![LeaseStatus { id: 1 }, LeaseStatus::default()],
        };
        check("LeaseLeasesResponse", &leases);
    }
}
