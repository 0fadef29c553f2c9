//! The properties that an API call declares, and the macro that generates the API from the declarations.

use std::time::Duration;

use futures::{
    StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};

use super::error::ApiError;
use drigs_core::model::{JobId, Role};

/// The future that every call returns. It is boxed so that the API can be a trait object.
pub type Answer<T> = BoxFuture<'static, Result<T, ApiError>>;

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The read includes every write that was acknowledged before it began.
    #[default]
    Linearizable,
    /// The read uses the receiving controller's state, which may be out of date. Works without a leader.
    Stale,
}

impl From<Consistency> for bool {
    fn from(consistency: Consistency) -> bool {
        consistency == Consistency::Stale
    }
}

impl From<bool> for Consistency {
    fn from(stale: bool) -> Self {
        if stale { Consistency::Stale } else { Consistency::Linearizable }
    }
}

/// The kind of an API call: unary, slow unary, long poll or streaming. The kind decides the call's timeouts and concurrency limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    Unary,
    /// A unary call that can take seconds, because the leader has to probe other controllers.
    Slow,
    /// A unary call for which the server waits for a change before it responds, for up to [`CallInfo::poll_timeout`].
    LongPoll,
    Stream,
}

/// Which controller handles an API call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Routing {
    /// The controller that received the call handles it, even if it is not the leader.
    Local,
    Leader,
    /// The leader if it is reachable, or else the controller that received the call.
    PreferLeader,
}

/// The rules for authorizing, auditing, routing and retrying one call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallInfo {
    /// The lowest role that may make the call.
    pub role: Role,
    /// The call's name in permission errors and audit records, such as "drain workers".
    pub action: &'static str,
    /// The job whose ownership is checked before the call runs. Only its owner or an admin may make the call.
    pub owned_job: Option<JobId>,
    /// The object that the call acts on, such as a job or worker, as named in the audit log. `None` if the call is not audited.
    pub audit_target: Option<String>,
    pub routing: Routing,
    /// Whether the controller must confirm its leadership and apply all committed entries before it handles the call.
    pub read_barrier: bool,
    /// Whether the call is safe to repeat. Other calls are sent only once.
    pub idempotent: bool,
    /// The maximum time for which the server waits for a change in a long-poll call; zero for other calls.
    pub poll_timeout: Duration,
}

impl CallInfo {
    /// Whether the call changes the cluster, and so carries a [key](super::write_key).
    pub fn is_write(&self) -> bool {
        self.audit_target.is_some() && self.routing == Routing::Leader
    }

    /// Returns the rules for a read-only call. It is not audited, and goes to the leader unless the caller accepts stale data.
    pub(super) fn read(action: &'static str, consistency: &Consistency) -> CallInfo {
        let read_barrier = *consistency == Consistency::Linearizable;
        CallInfo {
            // `Call::info` sets the declared role.
            role: Role::Admin,
            action,
            owned_job: None,
            audit_target: None,
            routing: if read_barrier { Routing::Leader } else { Routing::Local },
            read_barrier,
            idempotent: true,
            poll_timeout: Duration::ZERO,
        }
    }

    /// Returns the routing and access rules for an API call that changes the cluster. The call runs on the
    /// leader, may be retried, and is audited. The audit record names `target`, the object that the call changes, such as a queue.
    pub(super) fn write(action: &'static str, target: impl ToString) -> CallInfo {
        CallInfo {
            audit_target: Some(target.to_string()),
            read_barrier: false,
            ..CallInfo::read(action, &Consistency::Linearizable)
        }
    }
}

/// Wraps a stream so that it can be interrupted: as soon as the future `failure` yields an error, the stream ends with that error.
pub(super) fn interrupt<T: Send + 'static>(
    items: BoxStream<'static, Result<T, ApiError>>,
    failure: BoxFuture<'static, ApiError>,
) -> BoxStream<'static, Result<T, ApiError>> {
    stream::unfold(items.take_until(failure), |mut items| async {
        let item = items.next().await.or_else(|| items.take_result().map(Err))?;
        Some((item, items))
    })
    .boxed()
}

/// Generates `Method`, `Call`, `Reply` and `Api` from a list of API calls. Each call is declared as `CallKind GrpcName for Role:
/// fn method(arguments) -> Response { ... }`. The code in braces returns the call's `CallInfo`, and gets the arguments by reference.
macro_rules! declare_calls {
    ($($(#[$doc:meta])* $kind:ident $name:ident for $role:ident: fn $method:ident($($arg:ident: $type:ty),*) -> $reply:ty $info:block)+) => {
        /// The name of an API call.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Method {
            $($name,)+
        }

        impl Method {
            pub const ALL: &[Method] = &[$(Method::$name),+];

            /// Returns the name of the RPC in `controller.proto`.
            pub fn name(self) -> &'static str {
                match self {
                    $(Method::$name => stringify!($name),)+
                }
            }

            /// Returns the lowest role that may make the call.
            pub fn role(self) -> Role {
                match self {
                    $(Method::$name => Role::$role,)+
                }
            }

            pub fn kind(self) -> CallKind {
                match self {
                    $(Method::$name => CallKind::$kind,)+
                }
            }
        }

        /// An API call with its arguments.
        #[derive(Clone, Debug, PartialEq)]
        #[non_exhaustive]
        #[allow(clippy::large_enum_variant, reason = "calls are short-lived and never stored in bulk")]
        pub enum Call {
            $($(#[$doc])* $name { $($arg: $type),* },)+
        }

        impl Call {
            pub fn method(&self) -> Method {
                match self {
                    $(Call::$name { .. } => Method::$name,)+
                }
            }

            #[allow(unused_variables, reason = "a declaration uses only some of its arguments")]
            pub fn info(&self) -> CallInfo {
                let info = match self {
                    $(Call::$name { $($arg),* } => $info)+
                };
                CallInfo { role: self.method().role(), ..info }
            }
        }

        /// The response to the [`Call`] variant with the same name.
        #[non_exhaustive]
        #[allow(missing_debug_implementations, reason = "streams cannot be printed")]
        #[allow(clippy::large_enum_variant, reason = "replies are short-lived and never stored in bulk")]
        pub enum Reply {
            $($name($reply),)+
        }

        impl Reply {
            /// Makes a streaming reply end with an error as soon as the future `failure` yields one. Non-streaming replies are
            /// unchanged.
            pub fn interrupted_by(self, failure: impl Future<Output = ApiError> + Send + 'static) -> Reply {
                match self {
                    $(Reply::$name(value) => Reply::$name(declare_calls!(@interrupt $kind value failure)),)+
                }
            }
        }

        /// The client API. A call that an implementation does not override fails as unsupported, so adding a call breaks no
        /// implementation. To treat all calls alike, implement [`Handler`] instead.
        pub trait Api: Send + Sync + 'static {
            /// Returns the addresses of all controllers. Every response carries them, because the controllers that a client
            /// was configured with may all be replaced.
            fn members(&self) -> Vec<String> {
                Vec::new()
            }

            /// Checks that the caller has at least the given role. API calls check this themselves; use this method to authorize a
            /// request that makes no API call, such as some HTTP requests.
            ///
            /// # Errors
            /// `Denied` if the caller's role is lower than the needed one.
            fn allows(&self, _needed: Role, _action: &str) -> Result<(), ApiError> {
                Ok(())
            }

            /// Checks the caller's role before a request's body is read. Unlike [`Api::allows`], audits a denial as an attempt to
            /// change `target`.
            ///
            /// # Errors
            /// `Denied` if the caller's role is lower than the needed one.
            fn authorize(&self, needed: Role, action: &'static str, _target: &str) -> Result<(), ApiError> {
                self.allows(needed, action)
            }

            /// On a controller, returns the caller's user unless the caller is an admin, who can act as any user.
            fn restricted_user(&self) -> Option<UserName> {
                None
            }

            /// Returns a handle for uploading and downloading stored job data.
            fn blobs(&self) -> Blobs {
                Blobs::default()
            }

            /// Opens a byte stream to a running attempt.
            fn open_stream(&self, _request: StreamRequest) -> Answer<Duplex> {
                super::stream::unsupported()
            }

            /// Runs a call that is given as a [`Call`] value, and returns the matching [`Reply`].
            fn dispatch(&self, call: Call) -> Answer<Reply> {
                match call {
                    $(Call::$name { $($arg),* } => Box::pin(self.$method($($arg),*).map_ok(Reply::$name)),)+
                }
            }

            /// Applies an action such as cancel or hold to a job or task. Calls [`Api::act_once`] with a new idempotency key.
            fn act(&self, target: TargetRef, action: JobAction, by: UserName) -> Answer<Acted> {
                self.act_once(ActRequest { target, action, by, key: Some(new_key()) })
            }

            $(
                $(#[$doc])*
                #[allow(unused_variables, reason = "the names document the arguments")]
                fn $method(&self, $($arg: $type),*) -> Answer<$reply> {
                    let message = concat!("this API implementation does not support ", stringify!($name));
                    Box::pin(std::future::ready(Err(ApiError::new(ErrorKind::Invalid, message))))
                }
            )+
        }

        impl<H: Handler> Api for H {
            fn members(&self) -> Vec<String> {
                self.member_addresses()
            }

            fn allows(&self, needed: Role, action: &str) -> Result<(), ApiError> {
                self.check_role(needed, action)
            }

            fn authorize(&self, needed: Role, action: &'static str, target: &str) -> Result<(), ApiError> {
                self.check_and_audit(needed, action, target)
            }

            fn restricted_user(&self) -> Option<UserName> {
                self.caller_user()
            }

            fn blobs(&self) -> Blobs {
                self.blob_service()
            }

            fn open_stream(&self, request: StreamRequest) -> Answer<Duplex> {
                self.handle_stream(request)
            }

            fn dispatch(&self, call: Call) -> Answer<Reply> {
                self.handle(call)
            }

            $(fn $method(&self, $($arg: $type),*) -> Answer<$reply> {
                // A nested function is compiled once for all handlers.
                async fn unpack(reply: Answer<Reply>) -> Result<$reply, ApiError> {
                    match reply.await? {
                        Reply::$name(value) => Ok(value),
                        _ => Err(ApiError::new(ErrorKind::Internal, concat!("bug: wrong reply type for ", stringify!($name)))),
                    }
                }
                Box::pin(unpack(self.handle(Call::$name { $($arg),* })))
            })+
        }
    };
    (@interrupt Stream $items:ident $failure:ident) => { interrupt($items, Box::pin($failure)) };
    (@interrupt $kind:ident $value:ident $failure:ident) => { $value };
}
