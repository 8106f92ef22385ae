//! Builders for test layers and image archives.

use mesh_image::Digest;
use serde_json::json;
use tar::{Builder, EntryType, Header};

/// A builder for a layer's tar archive.
pub struct Layer(Builder<Vec<u8>>);

impl Default for Layer {
    fn default() -> Self {
        Self(Builder::new(Vec::new()))
    }
}

fn header(kind: EntryType, size: u64, mode: u32) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_mode(mode);
    header.set_mtime(1_700_000_000);
    header.set_uid(0);
    header.set_gid(0);
    header
}

impl Layer {
    fn add(mut self, mut header: Header, path: &str, content: &str) -> Self {
        self.0.append_data(&mut header, path, content.as_bytes()).unwrap();
        self
    }

    pub fn file(self, path: &str, content: &str) -> Self {
        self.owned(path, content, 0o644, 0, 0)
    }

    pub fn owned(self, path: &str, content: &str, mode: u32, uid: u64, gid: u64) -> Self {
        let mut header = header(EntryType::Regular, content.len() as u64, mode);
        header.set_uid(uid);
        header.set_gid(gid);
        self.add(header, path, content)
    }

    pub fn xattr(mut self, path: &str, content: &str, name: &str, value: &[u8]) -> Self {
        self.0
            .append_pax_extensions([(format!("SCHILY.xattr.{name}").as_str(), value)])
            .unwrap();
        self.file(path, content)
    }

    /// Adds PAX records that apply to the next entry.
    pub fn pax(mut self, records: &[(&str, &str)]) -> Self {
        self.0
            .append_pax_extensions(records.iter().map(|(key, value)| (*key, value.as_bytes())))
            .unwrap();
        self
    }

    pub fn dir(self, path: &str, mode: u32) -> Self {
        self.add(header(EntryType::Directory, 0, mode), path, "")
    }

    pub fn link(mut self, path: &str, target: &str) -> Self {
        self.0
            .append_link(&mut header(EntryType::Symlink, 0, 0o777), path, target)
            .unwrap();
        self
    }

    pub fn hard_link(mut self, path: &str, target: &str) -> Self {
        self.0
            .append_link(&mut header(EntryType::Link, 0, 0o644), path, target)
            .unwrap();
        self
    }

    pub fn fifo(self, path: &str) -> Self {
        self.add(header(EntryType::Fifo, 0, 0o600), path, "")
    }

    pub fn device(self, path: &str, major: u32, minor: u32) -> Self {
        let mut header = header(EntryType::Char, 0, 0o666);
        header.set_device_major(major).unwrap();
        header.set_device_minor(minor).unwrap();
        self.add(header, path, "")
    }

    /// Adds a file without validating its path, so that the path can be absolute or contain `..`.
    pub fn raw_name(mut self, path: &str, content: &str) -> Self {
        let mut header = header(EntryType::Regular, content.len() as u64, 0o644);
        let name = &mut header.as_old_mut().name;
        if path.len() <= name.len() {
            name[..path.len()].copy_from_slice(path.as_bytes());
            header.set_cksum();
            self.0.append(&header, content.as_bytes()).unwrap();
            return self;
        }
        self.long_name(path.as_bytes());
        header.set_cksum();
        self.0.append(&header, content.as_bytes()).unwrap();
        self
    }

    fn long_name(&mut self, name: &[u8]) {
        let mut long = header(EntryType::GNULongName, name.len() as u64, 0o644);
        long.set_cksum();
        self.0.append(&long, name).unwrap();
    }

    /// Adds a file whose name is `length` bytes long.
    pub fn endless_name(mut self, length: usize) -> Self {
        self.long_name(&vec![b'a'; length]);
        self.file("a", "")
    }

    /// Adds a sparse file that consists of a hole of `length` bytes.
    pub fn sparse(self, path: &str, length: u64) -> Self {
        let mut header = header(EntryType::GNUSparse, 0, 0o644);
        let gnu = header.as_gnu_mut().unwrap();
        gnu.set_real_size(length);
        gnu.sparse[0].set_offset(length);
        gnu.sparse[0].set_length(0);
        self.add(header, path, "")
    }

    pub fn build(self) -> Vec<u8> {
        self.0.into_inner().unwrap()
    }
}

/// Returns an image configuration for `layers`.
pub fn config(layers: &[&Vec<u8>]) -> String {
    let diff_ids: Vec<_> = layers.iter().map(|layer| Digest::of(layer)).collect();
    let config = json!({
        "architecture": "amd64",
        "os": "linux",
        "created": "2026-01-01T00:00:00Z",
        "config": {"Cmd": ["/bin/app"], "Entrypoint": null, "Env": ["A=1"], "Labels": null},
        "rootfs": {"type": "layers", "diff_ids": diff_ids},
    });
    config.to_string()
}

pub fn tar_of(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut archive = Builder::new(Vec::new());
    for (path, content) in files {
        archive
            .append_data(
                &mut header(EntryType::Regular, content.len() as u64, 0o644),
                path,
                *content,
            )
            .unwrap();
    }
    archive.into_inner().unwrap()
}

/// Returns an archive in the format of `docker save`, with the layers before the manifest.
pub fn docker_archive(config: &str, layers: &[&Vec<u8>], references: &[&str]) -> Vec<u8> {
    let names: Vec<_> = (0..layers.len())
        .map(|number| format!("{number}/layer.tar"))
        .collect();
    let name = format!("{}.json", Digest::of(config.as_bytes()).hex());
    let manifest = json!([{"Config": name, "RepoTags": references, "Layers": names}]).to_string();
    let mut files: Vec<(&str, &[u8])> = names
        .iter()
        .zip(layers)
        .map(|(name, layer)| (name.as_str(), layer.as_slice()))
        .collect();
    files.push((&name, config.as_bytes()));
    files.push(("manifest.json", manifest.as_bytes()));
    tar_of(&files)
}

/// Returns an OCI layout with a multi-platform index. Each entry of `images` is an architecture, a configuration and a
/// compressed layer.
pub fn oci_layout(reference: &str, images: &[(&str, String, Vec<u8>)]) -> Vec<u8> {
    let mut blobs: Vec<(String, Vec<u8>)> = Vec::new();
    let mut blob = |content: &[u8], kind: &str| {
        let digest = Digest::of(content);
        blobs.push((format!("blobs/sha256/{}", digest.hex()), content.to_vec()));
        json!({"mediaType": format!("application/vnd.oci.image.{kind}+json"), "digest": digest, "size": content.len()})
    };
    let mut manifests = Vec::new();
    for (architecture, config, layer) in images {
        let config = blob(config.as_bytes(), "config.v1");
        let layer = blob(layer, "layer.v1");
        let manifest = json!({"schemaVersion": 2, "config": config, "layers": [layer]}).to_string();
        let mut descriptor = blob(manifest.as_bytes(), "manifest.v1");
        descriptor["platform"] = json!({"os": "linux", "architecture": architecture});
        manifests.push(descriptor);
    }
    let index = json!({"schemaVersion": 2, "manifests": manifests}).to_string();
    let mut descriptor = blob(index.as_bytes(), "index.v1");
    descriptor["annotations"] = json!({"io.containerd.image.name": reference});
    let top = json!({"schemaVersion": 2, "manifests": [descriptor]}).to_string();
    let mut files: Vec<(&str, &[u8])> = vec![("index.json", top.as_bytes())];
    files.extend(
        blobs
            .iter()
            .map(|(path, content)| (path.as_str(), content.as_slice())),
    );
    tar_of(&files)
}
