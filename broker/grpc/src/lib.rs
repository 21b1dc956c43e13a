//! The gRPC interface of RocketMQ 5 (`apache.rocketmq.v2.MessagingService`): its messages
//! ([`message`]), its codes ([`code`]), and a server for an implementation of [`MessagingService`].
//!
//! Like `remoting`, this crate knows nothing about topics or stored messages. The broker implements
//! the service with the same rules that it uses for remoting clients.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod budget;
pub mod code;
mod control_frames;
#[cfg(any(test, feature = "fuzz"))]
#[doc(hidden)]
pub mod fuzz;
mod http2;
mod layout;
pub mod message;
mod open_calls;
mod read_ahead;
mod server;
mod service;
mod time_slice;
mod wire;

pub use budget::GrpcConnectionProtection;
pub use layout::{Field, GrpcRequest, Layout};
pub use server::{GrpcServerLimits, serve};
pub use service::{GrpcAuthenticationError, GrpcCallContext, MessagingService, WeakGrpcConnection};
pub use wire::{
    GrpcError, GrpcRequestStream, GrpcResponseChunk, GrpcResponseChunkStream,
    TelemetryCommandStream,
};
