//! The Kubernetes API beside its peers, etcd and kube-apiserver.

pub mod api;
pub mod envtest;
pub(crate) mod etcd;
