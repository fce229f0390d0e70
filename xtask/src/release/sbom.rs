//! Writes the software bills of materials, in CycloneDX 1.5.

use std::fs;

use anyhow::Result;
use serde_json::{Value, json};

use super::architecture::Architecture;
use super::base::{Base, Package};
use super::crates::Crate;
use super::tools::sha256;
use super::{Payload, Release};

/// Writes one bill for the program, and one for the image, which adds the packages of its base.
pub(super) fn write(release: &Release, payload: &Payload, base: &Base) -> Result<()> {
    let (manifest, architecture) = (&release.manifest, payload.program.architecture);
    let program = json!({
        "type": "application",
        "name": manifest.name,
        "version": manifest.version,
        "licenses": [{"expression": manifest.licence}],
        "hashes": [{"alg": "SHA-256", "content": sha256(&payload.program.path)?}],
    });
    let mut components = vec![json!({
        "type": "library",
        "name": "rust-std",
        "version": payload.program.rust,
        "licenses": [{"expression": "MIT OR Apache-2.0"}],
    })];
    components.extend(payload.crates.iter().map(crate_component));
    bill(release, &format!("linux-{architecture}"), &program, &components)?;

    let mut system = json!({"type": "operating-system", "name": base.distribution});
    if let Some(version) = &base.distribution_version {
        system["version"] = json!(version);
    }
    components.extend([program, system]);
    components.extend(base.packages.iter().map(|package| package_component(package, base, architecture)));
    let image = json!({"type": "container", "name": manifest.name, "version": manifest.version});
    bill(release, &format!("image-{architecture}"), &image, &components)
}

fn bill(release: &Release, suffix: &str, subject: &Value, components: &[Value]) -> Result<()> {
    let bill = json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"timestamp": release.timestamp(), "component": subject},
        "components": components,
    });
    Ok(fs::write(release.folder().join(release.name(&format!("{suffix}.cdx.json"))), format!("{bill:#}\n"))?)
}

fn crate_component(dependency: &Crate) -> Value {
    json!({
        "type": "library",
        "name": dependency.name,
        "version": dependency.version,
        "purl": format!("pkg:cargo/{}@{}", dependency.name, escape(&dependency.version)),
        "licenses": [{"expression": dependency.licence}],
        "hashes": [{"alg": "SHA-256", "content": dependency.checksum}],
    })
}

fn package_component(package: &Package, base: &Base, architecture: Architecture) -> Value {
    let (distribution, name, version) = (&base.distribution, escape(&package.name), escape(&package.version));
    let distro =
        base.distribution_version.as_ref().map(|version| format!("&distro={distribution}-{version}"));
    let qualifiers =
        format!("arch={architecture}{}&upstream={}", distro.unwrap_or_default(), escape(&package.source));
    json!({
        "type": "library",
        "name": package.name,
        "version": package.version,
        "purl": format!("pkg:deb/{distribution}/{name}@{version}?{qualifiers}"),
    })
}

/// Percent-encodes a name or version for a package URL. Of their characters, only `+` needs that.
fn escape(text: &str) -> String {
    text.replace('+', "%2B")
}
