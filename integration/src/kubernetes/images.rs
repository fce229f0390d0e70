//! Builds the images that the nodes import. Nothing is pulled.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use serde_json::json;

use super::output;
use crate::program;

/// The image of the pods that are no members.
pub const POD_IMAGE: &str = "localhost/pod:1";
/// The same program waits in each pod's sandbox.
pub(super) const SANDBOX_IMAGE: &str = POD_IMAGE;
/// The path of that program in its image.
pub(super) const POD_PROGRAM: &str = "/usr/bin/kubernetes-pod";
/// The path of Phalanx in its image.
pub(super) const PHALANX_PROGRAM: &str = "/usr/bin/phalanx";

/// Writes the archives to `directory`. Phalanx's is `PHALANX_IMAGE`, or else is made from the program under test.
pub(super) fn build(directory: &Path) {
    fs::create_dir_all(directory).unwrap();
    // Tests and examples are one directory below the programs.
    let pod_program = env::current_exe().unwrap().parent().unwrap().join("../kubernetes-pod");
    assert!(pod_program.exists(), "run `cargo build --bin kubernetes-pod` with this profile first");
    archive(directory, POD_IMAGE, &pod_program, POD_PROGRAM);
    match env::var_os("PHALANX_IMAGE") {
        Some(image) => drop(fs::copy(image, directory.join("phalanx.tar")).unwrap()),
        None => archive(
            directory,
            concat!("localhost/phalanx:", env!("CARGO_PKG_VERSION")),
            &program(),
            PHALANX_PROGRAM,
        ),
    }
}

/// Writes an image in the format of `docker save`, with `source` at the path `program`, and the libraries that it needs.
pub(super) fn archive(directory: &Path, name: &str, source: &Path, program: &str) {
    let work = directory.join(Path::new(program).file_name().unwrap());
    let inside = |path: &str| -> PathBuf {
        let path = work.join("root").join(path.trim_start_matches('/'));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        path
    };
    // Stripping only saves time, and fails on some programs of Kubernetes.
    if !Command::new("strip").arg("-o").arg(inside(program)).arg(source).output().unwrap().status.success() {
        fs::copy(source, inside(program)).unwrap();
    }
    // For a program without libraries, `ldd` omits the loader, which it still needs.
    let libraries =
        [source, Path::new("/bin/true")].map(|path| output(Command::new("ldd").arg(path))).join(" ");
    for library in libraries.split_whitespace().filter(|word| word.starts_with('/')) {
        fs::copy(library, inside(library)).unwrap();
    }
    let run = |line: &str| output(Command::new("sh").args(["-c", line]).current_dir(&work));
    let digest = run("tar -cf layer.tar -C root . && sha256sum layer.tar | cut -d ' ' -f 1");
    let config = json!({
        "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
        "os": "linux",
        "config": {"Entrypoint": [program], "Env": ["PATH=/usr/bin", "STATE_DIRECTORY=/var/lib/phalanx"]},
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{digest}")]},
    });
    fs::write(work.join("config.json"), config.to_string()).unwrap();
    let manifest = json!([{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]);
    fs::write(work.join("manifest.json"), manifest.to_string()).unwrap();
    run(r#"tar -cf "$PWD.tar" manifest.json config.json layer.tar && rm -r "$PWD""#);
}
