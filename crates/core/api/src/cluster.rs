//! Rules about objects that configure the cluster: APIServices, fake nodes, images, migrations,
//! overflow addresses, ports, quotas and settings.

pub mod aggregation;
pub(crate) mod endpoint;
pub mod fake_node;
pub mod images;
pub mod migration;
pub mod overflow;
pub mod ports;
pub mod quota;
pub mod settings;
