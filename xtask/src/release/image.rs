//! Assembles one archive with an image for each architecture, in the OCI Image Layout of image-spec 1.1.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use serde_json::{Value, json};

use super::base::Base;
use super::contents::{self, File, PROGRAM};
use super::tools::{file_names, output, sha256};
use super::{Payload, Release, archive};

const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar+gzip";

pub(super) struct Image<'a> {
    release: &'a Release<'a>,
    /// The directory that becomes the archive.
    layout: PathBuf,
    /// The descriptor of each architecture's manifest.
    manifests: Vec<Value>,
}

impl<'a> Image<'a> {
    pub(super) fn new(release: &'a Release<'a>) -> Result<Self> {
        Ok(Self { release, layout: release.scratch()?, manifests: Vec::new() })
    }

    /// Adds the image of the payload's architecture.
    pub(super) fn add(&mut self, base: &Base, payload: &Payload) -> Result<()> {
        let tree = self.release.scratch()?;
        contents::write(&tree, &payload.files)?;
        // The directories of the admin socket and of the state.
        for directory in ["run/phalanx", "var/lib/phalanx"] {
            contents::create_directory(&tree, Path::new(directory))?;
        }
        let (layers, diff_ids): (Vec<_>, Vec<_>) =
            [self.layer(&base.tree)?, self.layer(&tree)?].into_iter().unzip();

        let architecture = payload.program.architecture.to_string();
        let package = &self.release.manifest;
        let config = json!({
            "created": self.release.timestamp(),
            "architecture": architecture,
            "os": "linux",
            "config": {
                "Entrypoint": [PROGRAM],
                "Cmd": ["run"],
                "Env": [
                    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
                    // The default of member.state_dir.
                    "STATE_DIRECTORY=/var/lib/phalanx",
                ],
                "Labels": {
                    "org.opencontainers.image.title": package.name,
                    "org.opencontainers.image.version": package.version,
                    "org.opencontainers.image.description": package.summary(),
                },
            },
            "rootfs": {"type": "layers", "diff_ids": diff_ids},
            "history": [{"comment": "base"}, {"comment": package.name}],
        });
        let config = self.document(CONFIG, &config)?;
        let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": layers});
        let mut descriptor = self.document(MANIFEST, &manifest)?;
        descriptor["platform"] = json!({"architecture": architecture, "os": "linux"});
        self.manifests.push(descriptor);
        Ok(())
    }

    /// Writes the archive.
    pub(super) fn finish(self) -> Result<()> {
        let index =
            |manifests: &[Value]| json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": manifests});
        let mut image = self.document(INDEX, &index(&self.manifests))?;
        // A name without a host would refer to Docker Hub. Podman reads the first annotation, and containerd the second.
        let name = format!("localhost/{}:{}", self.release.manifest.name, self.release.manifest.version);
        image["annotations"] =
            json!({"org.opencontainers.image.ref.name": name, "io.containerd.image.name": name});
        let files = [
            File::new("/index.json", index(&[image]).to_string(), 0o644),
            File::new("/oci-layout", json!({"imageLayoutVersion": "1.0.0"}).to_string(), 0o644),
        ];
        contents::write(&self.layout, &files)?;
        let path = self.release.folder().join(self.release.name("image.oci.tar"));
        archive::tar(self.release, &self.layout, &file_names(&self.layout)?, &path)
    }

    /// Stores a tree as a layer. Returns its descriptor, and the digest of the uncompressed layer.
    fn layer(&self, tree: &Path) -> Result<(Value, String)> {
        let tar = self.release.scratch()?.join("layer.tar");
        archive::tar(self.release, tree, &file_names(tree)?, &tar)?;
        let diff_id = format!("sha256:{}", sha256(&tar)?);
        let compressed = output(Command::new("gzip").args(["--no-name", "--stdout"]).arg(&tar), "gzip")?;
        Ok((self.blob(LAYER, &compressed)?, diff_id))
    }

    fn document(&self, media_type: &str, document: &Value) -> Result<Value> {
        self.blob(media_type, document.to_string().as_bytes())
    }

    /// Stores a blob under its digest, and returns its descriptor.
    fn blob(&self, media_type: &str, bytes: &[u8]) -> Result<Value> {
        contents::write(&self.layout, &[File::new("/blobs/sha256/new", bytes, 0o644)])?;
        let new = self.layout.join("blobs/sha256/new");
        let digest = sha256(&new)?;
        fs::rename(&new, new.with_file_name(&digest))?;
        Ok(json!({"mediaType": media_type, "digest": format!("sha256:{digest}"), "size": bytes.len()}))
    }
}
