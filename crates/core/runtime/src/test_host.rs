//! The shared double of [`RuntimeHost`], for the tests and benchmarks of runtimes.

use std::fmt;
use std::net::SocketAddr;

use coracle_api::Uid;
use coracle_base::Timestamp;

use crate::barrier::Barrier;
use crate::{
    Connecting, ConnectingHttp, ConnectingStream, ContainerId, DatabaseError, DatabaseHost,
    Destination, FaultChange, FaultTarget, HttpConnectError, HttpConnection, KeyValueCall,
    KeyValueError, KeyValueFuture, LogStream, LoginsFuture, OpenError, OpenPort, RequestRoute,
    ReservePooled, Resolving, RoutingRequest, RuntimeError, RuntimeEvent, RuntimeHost, budget,
};

/// A [`RuntimeHost`] that has no TLS, store, databases or faults unless a test adds them.
///
/// [`RuntimeHost`] itself has no defaults, so that a real host cannot forget a method.
pub trait TestHost: fmt::Debug + Send + Sync {
    fn event(&self, event: RuntimeEvent);

    fn budgets(&self) -> budget::Budgets {
        budget::Budgets::default()
    }

    fn log(&self, container: &ContainerId, stream: LogStream, bytes: &[u8]);

    fn log_at(&self, container: &ContainerId, stream: LogStream, at: Timestamp, bytes: &[u8]) {
        let _ = at;
        self.log(container, stream, bytes);
    }

    fn log_lost(&self, _container: &ContainerId, _before: Timestamp) {}

    fn logged_until(&self, container: &ContainerId, stream: LogStream) -> Option<Timestamp> {
        let _ = (container, stream);
        None
    }

    fn connect(&self, from: &Uid, to: Destination) -> Connecting;

    fn connect_http(&self, from: &Uid, to: Destination, is_tls: bool) -> ConnectingHttp {
        if is_tls {
            return Box::pin(std::future::ready(Err(HttpConnectError::Configuration(
                "this host has no TLS".into(),
            ))));
        }
        let connecting = self.connect(from, to);
        Box::pin(async move {
            Ok(HttpConnection {
                stream: connecting.await?,
                is_http2: false,
                is_reusable: false,
            })
        })
    }

    fn route_request(&self, from: &Uid, to: Destination, reserve: ReservePooled) -> RoutingRequest {
        drop(reserve);
        let connecting = self.connect_http(from, to, false);
        Box::pin(async move { connecting.await.map(RequestRoute::Other) })
    }

    fn connect_stream(&self, from: &Uid, to: Destination, is_tls: bool) -> ConnectingStream {
        let connecting = self.connect_http(from, to, is_tls);
        Box::pin(async move { Ok(connecting.await?.stream) })
    }

    fn logins(&self, image: &str) -> LoginsFuture {
        let _ = image;
        Box::pin(std::future::ready(Vec::new()))
    }

    fn key_value(
        &self,
        from: &Uid,
        bucket: &str,
        call: KeyValueCall,
        barrier: Barrier,
    ) -> KeyValueFuture {
        let _ = (from, bucket, call, barrier);
        Box::pin(std::future::ready(Err(KeyValueError::Other(
            "there is no key-value store here".into(),
        ))))
    }

    fn databases(&self) -> Result<std::sync::Arc<dyn DatabaseHost>, DatabaseError> {
        Err(DatabaseError::NotBuilt)
    }

    fn check_imports(&self, pod: &Uid, interfaces: &[String]) -> Result<(), RuntimeError> {
        let _ = (pod, interfaces);
        Err(RuntimeError::new("this host grants no interfaces"))
    }

    fn datagrams(&self, from: &Uid, port: u16, to: SocketAddr) -> Connecting {
        let _ = (from, port);
        Box::pin(std::future::ready(Err(OpenError::unreachable(format!(
            "dial udp {to}: no route to host"
        )))))
    }

    fn resolve(&self, from: &Uid, name: &str) -> Resolving;

    fn open_port(&self, pod: &Uid, at: SocketAddr, datagrams: bool) -> std::io::Result<OpenPort> {
        let _ = (pod, at, datagrams);
        Err(std::io::ErrorKind::Unsupported.into())
    }

    fn network_lost(&self, pod: &Uid) {
        let _ = pod;
    }

    fn paused(&self, pod: &FaultTarget) -> Option<FaultChange> {
        let _ = pod;
        None
    }

    fn clock_skew_millis(&self, pod: &FaultTarget) -> i64 {
        let _ = pod;
        0
    }
}

impl<T: TestHost> RuntimeHost for T {
    fn event(&self, event: RuntimeEvent) {
        TestHost::event(self, event);
    }

    fn budgets(&self) -> budget::Budgets {
        TestHost::budgets(self)
    }

    fn log(&self, container: &ContainerId, stream: LogStream, bytes: &[u8]) {
        TestHost::log(self, container, stream, bytes);
    }

    fn log_at(&self, container: &ContainerId, stream: LogStream, at: Timestamp, bytes: &[u8]) {
        TestHost::log_at(self, container, stream, at, bytes);
    }

    fn log_lost(&self, container: &ContainerId, before: Timestamp) {
        TestHost::log_lost(self, container, before);
    }

    fn logged_until(&self, container: &ContainerId, stream: LogStream) -> Option<Timestamp> {
        TestHost::logged_until(self, container, stream)
    }

    fn connect(&self, from: &Uid, to: Destination) -> Connecting {
        TestHost::connect(self, from, to)
    }

    fn connect_http(&self, from: &Uid, to: Destination, is_tls: bool) -> ConnectingHttp {
        TestHost::connect_http(self, from, to, is_tls)
    }

    fn route_request(&self, from: &Uid, to: Destination, reserve: ReservePooled) -> RoutingRequest {
        TestHost::route_request(self, from, to, reserve)
    }

    fn connect_stream(&self, from: &Uid, to: Destination, is_tls: bool) -> ConnectingStream {
        TestHost::connect_stream(self, from, to, is_tls)
    }

    fn logins(&self, image: &str) -> LoginsFuture {
        TestHost::logins(self, image)
    }

    fn key_value(
        &self,
        from: &Uid,
        bucket: &str,
        call: KeyValueCall,
        barrier: Barrier,
    ) -> KeyValueFuture {
        TestHost::key_value(self, from, bucket, call, barrier)
    }

    fn databases(&self) -> Result<std::sync::Arc<dyn DatabaseHost>, DatabaseError> {
        TestHost::databases(self)
    }

    fn check_imports(&self, pod: &Uid, interfaces: &[String]) -> Result<(), RuntimeError> {
        TestHost::check_imports(self, pod, interfaces)
    }

    fn datagrams(&self, from: &Uid, port: u16, to: SocketAddr) -> Connecting {
        TestHost::datagrams(self, from, port, to)
    }

    fn resolve(&self, from: &Uid, name: &str) -> Resolving {
        TestHost::resolve(self, from, name)
    }

    fn open_port(&self, pod: &Uid, at: SocketAddr, datagrams: bool) -> std::io::Result<OpenPort> {
        TestHost::open_port(self, pod, at, datagrams)
    }

    fn network_lost(&self, pod: &Uid) {
        TestHost::network_lost(self, pod);
    }

    fn paused(&self, pod: &FaultTarget) -> Option<FaultChange> {
        TestHost::paused(self, pod)
    }

    fn clock_skew_millis(&self, pod: &FaultTarget) -> i64 {
        TestHost::clock_skew_millis(self, pod)
    }

    fn timer_set(&self, _length: std::time::Duration) {}
}
