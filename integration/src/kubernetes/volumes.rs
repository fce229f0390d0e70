//! Creates a pod's volumes as a kubelet does.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::kubelet::Environment;
use super::{items, text};

/// The names and contents of a volume's files.
type Files = Vec<(String, Vec<u8>)>;

/// Creates the volume, and returns its path on this machine. Returns `None` if an object that it needs is missing.
pub(super) fn create(environment: &Environment, pod: &Value, volume: &Value) -> Option<PathBuf> {
    let (kind, source) = volume.as_object()?.iter().find(|(key, _)| *key != "name")?;
    let directory = match kind.as_str() {
        "hostPath" if source["type"] == "CharDevice" => return Some(text(&source["path"]).into()),
        "hostPath" => {
            environment.scratch.join(text(&pod["spec"]["nodeName"]).to_owned() + text(&source["path"]))
        }
        _ => environment.scratch.join(text(&pod["metadata"]["uid"])).join(text(&volume["name"])),
    };
    fs::create_dir_all(&directory).unwrap();
    if let Some(mode) = source["defaultMode"].as_u64() {
        write(&directory, files(environment, pod, kind, source)?, mode as u32);
    }
    Some(directory)
}

/// Returns the value of a `fieldRef` of the downward API.
pub(super) fn field<'a>(pod: &'a Value, selector: &Value) -> &'a str {
    text(text(&selector["fieldRef"]["fieldPath"]).split('.').fold(pod, |value, key| &value[key]))
}

fn files(environment: &Environment, pod: &Value, kind: &str, source: &Value) -> Option<Files> {
    let namespace = format!("/api/v1/namespaces/{}", text(&pod["metadata"]["namespace"]));
    let data = |resource: &str, name: &Value, decode: fn(&str) -> Vec<u8>| {
        let object = environment.api.find(&format!("{namespace}/{resource}/{}", text(name)))?;
        Some(
            object["data"]
                .as_object()?
                .iter()
                .map(|(key, value)| (key.clone(), decode(text(value))))
                .collect(),
        )
    };
    match kind {
        "configMap" => data("configmaps", &source["name"], |value| value.into()),
        "secret" => data("secrets", &source["secretName"], |value| {
            data_encoding::BASE64.decode(value.as_bytes()).unwrap()
        }),
        "downwardAPI" => {
            let file = |item: &Value| (text(&item["path"]).to_owned(), field(pod, item).into());
            Some(items(&source["items"]).iter().map(file).collect())
        }
        "serviceAccountToken" => {
            let path =
                format!("{namespace}/serviceaccounts/{}/token", text(&pod["spec"]["serviceAccountName"]));
            let (_, reply) = environment.api.request("POST", &path, Some(&json!({"spec": {}}))).ok()?;
            Some(vec![(text(&source["path"]).to_owned(), reply["status"]["token"].as_str()?.into())])
        }
        "projected" => {
            let sources = items(&source["sources"]).iter().filter_map(Value::as_object).flatten();
            let parts: Option<Vec<_>> =
                sources.map(|(kind, source)| files(environment, pod, kind, source)).collect();
            Some(parts?.concat())
        }
        _ => panic!("volumes of type {kind} are not supported"),
    }
}

/// As with a kubelet, each file is a symbolic link into `..data`.
fn write(directory: &Path, files: Files, mode: u32) {
    fs::create_dir_all(directory.join("..data")).unwrap();
    for (name, contents) in files {
        let target = Path::new("..data").join(&name);
        fs::write(directory.join(&target), contents).unwrap();
        fs::set_permissions(directory.join(&target), Permissions::from_mode(mode)).unwrap();
        if !directory.join(&name).exists() {
            symlink(target, directory.join(name)).unwrap();
        }
    }
}
