//! `--experimental-enable-grpc-logging`: logs every request and response as JSON, without passwords and
//! tokens.

use std::net::SocketAddr;
use std::sync::Arc;

use api::Method;
use bytes::Bytes;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, Value};
use tonic::Status;

/// The descriptors of all methods, for decoding their messages.
pub(crate) struct Payloads(DescriptorPool);

/// Fields that are not logged.
const SECRETS: [&str; 3] = ["password", "hashedPassword", "token"];

impl Payloads {
    pub(crate) fn new() -> Payloads {
        Payloads(DescriptorPool::decode(api::DESCRIPTORS).expect("this very build has written them"))
    }

    /// The logger for a call of a method.
    pub(crate) fn of_call(self: Arc<Payloads>, method: Method, remote: Option<SocketAddr>) -> CallLog {
        let service = method.service();
        let method = method.name();
        let known = self.0.get_service_by_name(service);
        let known = known.and_then(|service| service.methods().find(|known| known.name() == method));
        let messages = known.map(|method| (method.input(), method.output()));
        CallLog(Arc::new(CallInfo {
            service,
            method,
            remote: remote.map(|remote| remote.to_string()).unwrap_or_default(),
            messages,
        }))
    }
}

/// Logs the messages of a call.
#[derive(Clone)]
pub(crate) struct CallLog(Arc<CallInfo>);

struct CallInfo {
    service: &'static str,
    method: &'static str,
    remote: String,
    /// The types of the method's request and response; `None` if the method has no descriptor.
    messages: Option<(MessageDescriptor, MessageDescriptor)>,
}

impl CallLog {
    pub(crate) fn request(&self, request: &Bytes) {
        let CallInfo { service, method, remote, messages } = &*self.0;
        let content = messages.as_ref().map(|(request_type, _)| json(request_type, request));
        tracing::info!(
            "grpc.request.content" = content.unwrap_or_default(),
            "grpc.service" = service,
            "grpc.method" = method,
            "peer.address" = remote,
            "received payload logged as grpc.request.content field"
        );
    }

    pub(crate) fn response(&self, response: &Result<Bytes, Status>) {
        let CallInfo { service, method, remote, messages } = &*self.0;
        let (content, error) = match (response, messages) {
            (Ok(response), Some((_, response_type))) => (json(response_type, response), String::new()),
            (Ok(_), None) => Default::default(),
            (Err(status), _) => (String::new(), status.message().to_owned()),
        };
        tracing::info!(
            "grpc.response.content" = content,
            "grpc.response.error" = error,
            "grpc.service" = service,
            "grpc.method" = method,
            "peer.address" = remote,
            "returned response payload logged as grpc.response.content field"
        );
    }
}

fn json(kind: &MessageDescriptor, bytes: &Bytes) -> String {
    let Ok(mut message) = DynamicMessage::decode(kind.clone(), bytes.clone()) else { return String::new() };
    for secret in SECRETS {
        if message.has_field_by_name(secret) {
            message.set_field_by_name(secret, Value::String("(not logged)".to_owned()));
        }
    }
    serde_json::to_string(&message).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use api::etcdserverpb::{AuthUserAddRequest, AuthenticateResponse, PutRequest};
    use prost::Message as _;

    use super::*;

    #[test]
    fn messages_are_json_without_secrets() {
        let payloads = Arc::new(Payloads::new());
        let content = |method: Method, is_response: bool, bytes: Vec<u8>| {
            let log = Arc::clone(&payloads).of_call(method, None);
            let (request, response) = log.0.messages.clone().unwrap();
            json(if is_response { &response } else { &request }, &bytes.into())
        };
        let put = PutRequest { key: "k".into(), lease: 7, ..PutRequest::default() };
        assert_eq!(content(Method::Put, false, put.encode_to_vec()), r#"{"key":"aw==","lease":"7"}"#);
        let user = AuthUserAddRequest { name: "u".into(), password: "hush".into(), ..Default::default() };
        let text = content(Method::UserAdd, false, user.encode_to_vec());
        assert!(text.contains("\"u\"") && !text.contains("hush"), "{text}");
        let token = AuthenticateResponse { token: "hush".into(), ..Default::default() };
        let text = content(Method::Authenticate, true, token.encode_to_vec());
        assert!(text.contains("token") && !text.contains("hush"), "{text}");
        assert!(Arc::clone(&payloads).of_call(Method::HealthCheck, None).0.messages.is_none());
    }
}
