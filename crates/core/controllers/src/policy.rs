//! The controllers that keep budgets, quotas, roles and admission policies up to date.

pub(crate) mod cluster_role_aggregation;
pub(crate) mod disruption;
pub(crate) mod policy_status;
pub(crate) mod resource_quota;
