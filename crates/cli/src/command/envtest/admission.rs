//! Reads kube-apiserver's flags for admission plugins.

use anyhow::Result;
use coracle::cli::{Plugin, Plugins};

use super::flags::{Flags, unsupported};

/// The plugin that is a cluster setting in Coracle.
const DENY_EXTERNAL_IPS: &str = "DenyServiceExternalIPs";
/// Plugins that admit every request here. Coracle does not serve ClusterTrustBundles.
const WITHOUT_EFFECT: [&str; 2] = ["AlwaysAdmit", "ClusterTrustBundleAttest"];

#[derive(Debug)]
pub(super) struct Admission {
    pub(super) plugins: Plugins,
    pub(super) denies_external_ips: bool,
}

impl Admission {
    /// Consumes the flags. Fails if they turn on a plugin that Coracle lacks.
    pub(super) fn read(flags: &mut Flags) -> Result<Self> {
        let mut admission = Self {
            plugins: Plugins::default(),
            denies_external_ips: false,
        };
        // This older flag lists all plugins that run, instead of the changes to the default set.
        let listed = flags.list("admission-control");
        if !listed.is_empty() {
            admission.plugins = Plugins::NONE;
        }
        for name in listed {
            admission.enable("admission-control", &name)?;
        }
        for name in flags.list("enable-admission-plugins") {
            admission.enable("enable-admission-plugins", &name)?;
        }
        for name in flags.list("disable-admission-plugins") {
            // A plugin that Coracle lacks is off already.
            if let Some(plugin) = Plugin::named(&name) {
                admission.plugins = admission.plugins.without(plugin);
            }
        }
        Ok(admission)
    }

    fn enable(&mut self, flag: &str, name: &str) -> Result<()> {
        if let Some(plugin) = Plugin::named(name) {
            self.plugins = self.plugins.with(plugin);
        } else if name == DENY_EXTERNAL_IPS {
            self.denies_external_ips = true;
        } else if !WITHOUT_EFFECT.contains(&name) {
            return Err(unsupported(flag, name, "Coracle lacks this plugin"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::flags::tests::flags;
    use super::*;

    fn plugins(line: &str) -> Plugins {
        Admission::read(&mut flags(line)).unwrap().plugins
    }

    #[test]
    fn the_newer_flags_change_the_default_plugins_and_the_older_one_replaces_them() {
        assert_eq!(
            plugins(
                "--disable-admission-plugins=NamespaceLifecycle,AlwaysPullImages \
                 --enable-admission-plugins=OwnerReferencesPermissionEnforcement"
            ),
            Plugins::default()
                .without(Plugin::NamespaceLifecycle)
                .with(Plugin::OwnerReferencesPermissionEnforcement)
        );
        assert_eq!(
            plugins("--admission-control=MutatingAdmissionWebhook"),
            Plugins::NONE.with(Plugin::MutatingAdmissionWebhook)
        );
        assert_eq!(plugins("--admission-control=AlwaysAdmit"), Plugins::NONE);
    }
}
