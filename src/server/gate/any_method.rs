//! Erases method and request types, so that the gate is compiled once rather than once per method.

use std::any::Any;
use std::fmt::Debug;

use nezha_api::codec::{AnyMessage, Decode};
use nezha_store::system::auth::RequiredPermission;
use prost::Message;

use super::methods::{Access, Method, MethodRules};

/// A [`Method`] with any type of request. Its functions panic if a request has another type.
pub trait AnyMethod: Sync {
    fn row(&self) -> &MethodRules;
    fn decoder(&self) -> Decode;
    fn required_permissions(&self, request: &dyn Any) -> Vec<RequiredPermission>;
    fn access(&self, request: &dyn Any) -> Access;
    fn shares_stream(&self, request: &dyn Any) -> bool;
    fn changes_member(&self, request: &dyn Any) -> bool;
    fn debug<'a>(&self, request: &'a dyn Any) -> &'a dyn Debug;
}

/// A request and its method.
#[derive(Clone, Copy)]
pub struct AnyRequest<'a> {
    pub(crate) method: &'a dyn AnyMethod,
    pub(crate) message: &'a (dyn Any + Send + Sync),
}

impl<'a> AnyRequest<'a> {
    pub(crate) fn new(method: &'a dyn AnyMethod, message: &'a AnyMessage) -> Self {
        let message = message.as_any();
        Self { method, message }
    }

    pub(crate) fn access(self) -> Access {
        self.method.access(self.message)
    }
}

/// A method's request type.
pub trait RequestMessage: Message + Debug + Default + Clone + 'static {}

impl<Q: Message + Debug + Default + Clone + 'static> RequestMessage for Q {}

impl<Q: RequestMessage> Method<Q> {
    /// Returns a request of this method, for the gate.
    pub fn with<'a>(&'a self, message: &'a Q) -> AnyRequest<'a> {
        AnyRequest {
            method: self,
            message,
        }
    }
}

fn typed<Q: 'static>(request: &dyn Any) -> &Q {
    request
        .downcast_ref()
        .expect("a method determines the type of its requests")
}

impl<Q: RequestMessage> AnyMethod for Method<Q> {
    fn row(&self) -> &MethodRules {
        &self.row
    }

    fn decoder(&self) -> Decode {
        AnyMessage::decode::<Q>
    }

    fn required_permissions(&self, request: &dyn Any) -> Vec<RequiredPermission> {
        (self.required_permissions)(typed(request))
    }

    fn access(&self, request: &dyn Any) -> Access {
        (self.access)(typed(request))
    }

    fn shares_stream(&self, request: &dyn Any) -> bool {
        (self.shares_stream)(typed(request))
    }

    fn changes_member(&self, request: &dyn Any) -> bool {
        (self.changes_member)(typed(request))
    }

    fn debug<'a>(&self, request: &'a dyn Any) -> &'a dyn Debug {
        typed::<Q>(request)
    }
}
