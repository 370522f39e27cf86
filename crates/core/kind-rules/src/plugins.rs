//! The admission plugins that a test's API server can turn on and off. A real cluster always runs
//! the default set.

/// An admission plugin. Each variant has the plugin's name in Kubernetes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plugin {
    CertificateApproval,
    CertificateSigning,
    CertificateSubjectRestriction,
    DefaultIngressClass,
    DefaultStorageClass,
    DefaultTolerationSeconds,
    LimitRanger,
    MutatingAdmissionPolicy,
    MutatingAdmissionWebhook,
    NamespaceLifecycle,
    /// This is the only plugin that is off by default.
    OwnerReferencesPermissionEnforcement,
    PersistentVolumeClaimResize,
    PodResizeValidator,
    PodSecurity,
    PodTopologyLabels,
    Priority,
    ResourceQuota,
    RuntimeClass,
    ServiceAccount,
    StorageObjectInUseProtection,
    TaintNodesByCondition,
    ValidatingAdmissionPolicy,
    ValidatingAdmissionWebhook,
}

impl Plugin {
    const ALL: [Self; 23] = [
        Self::CertificateApproval,
        Self::CertificateSigning,
        Self::CertificateSubjectRestriction,
        Self::DefaultIngressClass,
        Self::DefaultStorageClass,
        Self::DefaultTolerationSeconds,
        Self::LimitRanger,
        Self::MutatingAdmissionPolicy,
        Self::MutatingAdmissionWebhook,
        Self::NamespaceLifecycle,
        Self::OwnerReferencesPermissionEnforcement,
        Self::PersistentVolumeClaimResize,
        Self::PodResizeValidator,
        Self::PodSecurity,
        Self::PodTopologyLabels,
        Self::Priority,
        Self::ResourceQuota,
        Self::RuntimeClass,
        Self::ServiceAccount,
        Self::StorageObjectInUseProtection,
        Self::TaintNodesByCondition,
        Self::ValidatingAdmissionPolicy,
        Self::ValidatingAdmissionWebhook,
    ];

    /// Looks up a plugin by the name that kube-apiserver's flags use.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|plugin| format!("{plugin:?}") == name)
    }

    fn bit(self) -> u32 {
        1 << (self as u32)
    }
}

/// A set of admission plugins. The default is Kubernetes' default set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plugins(u32);

impl Plugins {
    pub const NONE: Self = Self(0);

    pub fn contains(self, plugin: Plugin) -> bool {
        self.0 & plugin.bit() != 0
    }

    #[must_use]
    pub fn with(self, plugin: Plugin) -> Self {
        Self(self.0 | plugin.bit())
    }

    #[must_use]
    pub fn without(self, plugin: Plugin) -> Self {
        Self(self.0 & !plugin.bit())
    }
}

impl Default for Plugins {
    fn default() -> Self {
        let all = Plugin::ALL.into_iter().fold(Self::NONE, Self::with);
        all.without(Plugin::OwnerReferencesPermissionEnforcement)
    }
}
