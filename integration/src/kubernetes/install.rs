//! Installs Phalanx as the manual does: with the chart, or with the kustomize files.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use serde_json::{Value, json};

use super::{Advertising, Cluster, NAMESPACE, Routing, control_plane, output, routing};

const PACKAGING: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging");

impl Cluster {
    /// Installs the chart, which is `PHALANX_CHART` or the checkout's, and waits until all members are available. `more`
    /// is appended to their configuration.
    pub fn install(&mut self, advertising: Advertising, more: &str) {
        let member = match advertising {
            Advertising::Arp => json!({}),
            Advertising::Routes => {
                self.routing.get_or_insert_with(|| Routing::of_members(&self.network));
                json!({"answer_arp": false, "route_table": routing::TABLE})
            }
        };
        let values = json!({"pools": [{"addresses": advertising.pool()}], "config": {"member": member}, "extraConfig": more});
        self.install_with(&values);
    }

    /// Installs the chart with these values, and waits until all members are available.
    pub fn install_with(&self, values: &Value) {
        self.apply_chart("install --create-namespace", values);
    }

    /// Changes some of the chart's values, and waits for the rolling update if that starts one.
    pub fn upgrade(&self, values: &Value) {
        self.apply_chart("upgrade --reuse-values", values);
    }

    /// Returns the error of an upgrade that replaces these of the chart's values, which Helm must refuse or report as failed.
    pub fn refused_upgrade(&self, changes: &Value) -> String {
        // With --reuse-values, Helm removes nothing.
        let mut values: Value = serde_json::from_str(&self.helm("get values phalanx --output json")).unwrap();
        values.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        fs::write(self.directory.join("values.json"), values.to_string()).unwrap();
        let options = "--reset-values --values values.json --wait --timeout 60s";
        let arguments = format!("upgrade {options} phalanx {} -n {NAMESPACE}", chart());
        let mut command = control_plane::client("helm", &self.directory, &arguments);
        let result = self.network.control.netns.enter(|| command.output()).unwrap().unwrap();
        assert!(!result.status.success(), "Helm has accepted the upgrade");
        String::from_utf8_lossy(&result.stderr).into_owned()
    }

    /// Applies the objects of the installed release again.
    pub fn restore_release(&self) {
        fs::write(self.directory.join("release.yaml"), self.helm("get manifest phalanx")).unwrap();
        self.kubectl("apply -f release.yaml");
    }

    /// Uninstalls the chart, and waits until the members are gone.
    pub fn uninstall(&self) {
        self.helm("uninstall phalanx");
        super::eventually("the members are gone", || self.pods().living("phalanx").is_empty());
    }

    /// Installs the kustomize files, or applies them again. `more` is appended to the members' configuration.
    pub fn apply_manifests(&self, more: &str) {
        let copy = self.directory.join("manifests");
        fs::create_dir_all(&copy).unwrap();
        for file in fs::read_dir(Path::new(PACKAGING).join("kubernetes")).unwrap().flatten() {
            let text = fs::read_to_string(file.path()).unwrap();
            let text = text.replace("newTag: latest", concat!("newTag: ", env!("CARGO_PKG_VERSION")));
            let more = if file.file_name() == "phalanx.toml" { more } else { "" };
            fs::write(copy.join(file.file_name()), text + more).unwrap();
        }
        self.kubectl("apply -k manifests --validate=strict --warnings-as-errors");
        if self.api.find(&format!("/api/v1/namespaces/{NAMESPACE}/secrets/phalanx")).is_none() {
            let [key, seed] = ["-base64 32", "-hex 16"]
                .map(|form| output(Command::new("openssl").arg("rand").args(form.split(' '))));
            let literals = format!("--from-literal=cluster.key={key} --from-literal=hash-seed={seed}");
            self.kubectl(&format!("-n {NAMESPACE} create secret generic phalanx {literals}"));
        }
        self.await_members();
    }

    /// Waits until the DaemonSet is up to date.
    pub fn await_members(&self) {
        self.await_rollout(&format!("-n {NAMESPACE} daemonset/phalanx"));
    }

    fn apply_chart(&self, command: &str, values: &Value) {
        fs::write(self.directory.join("values.json"), values.to_string()).unwrap();
        self.helm(&format!("{command} phalanx {} --values values.json", chart()));
        self.await_members();
    }

    fn helm(&self, arguments: &str) -> String {
        let mut command =
            control_plane::client("helm", &self.directory, &format!("{arguments} -n {NAMESPACE}"));
        self.network.control.netns.enter(|| output(&mut command)).unwrap()
    }
}

fn chart() -> String {
    env::var("PHALANX_CHART").unwrap_or_else(|_| format!("{PACKAGING}/helm"))
}
