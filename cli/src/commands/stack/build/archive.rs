//! Reads an image in the format of `docker save`, and writes it again with only some of its layers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Deserialize;
use serde_json::json;
use sha2::{Digest, Sha256};

/// An archive of one image.
#[derive(Clone)]
pub struct ImageArchive {
    /// The image ID, which is the digest of the configuration.
    pub id: String,
    pub architecture: String,
    /// The digests of the uncompressed layers, lowest layer first. A digest may occur more than once.
    pub layers: Vec<String>,
    config: Vec<u8>,
    /// The data of the layers, by digest.
    contents: BTreeMap<String, Member>,
}

/// A reader for one file in a tar archive.
#[derive(Clone)]
struct Member {
    archive: Arc<File>,
    offset: u64,
    size: u64,
}

impl Read for Member {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = usize::try_from(self.size).unwrap_or(usize::MAX).min(buffer.len());
        let read = self.archive.read_at(&mut buffer[..length], self.offset)?;
        (self.offset, self.size) = (self.offset + read as u64, self.size - read as u64);
        Ok(read)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Manifest {
    config: PathBuf,
    layers: Vec<PathBuf>,
}

#[derive(Deserialize)]
struct Config {
    architecture: String,
    rootfs: RootFs,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Vec<String>,
}

impl ImageArchive {
    /// Indexes an archive. Fails unless it contains exactly one complete image.
    pub fn read(file: File) -> io::Result<Self> {
        let (file, mut members, mut links) = (Arc::new(file), BTreeMap::new(), BTreeMap::new());
        for entry in tar::Archive::new(&*file).entries_with_seek()? {
            let entry = entry?;
            let path = entry.path()?.into_owned();
            // A repeated layer is a link from `DIR/layer.tar` to `../OTHER/layer.tar`.
            if let Some(target) = entry.link_name()? {
                links.insert(path, target.strip_prefix("..").unwrap_or(&target).to_owned());
            } else {
                members.insert(
                    path,
                    Member {
                        archive: file.clone(),
                        offset: entry.raw_file_position(),
                        size: entry.size(),
                    },
                );
            }
        }
        let open = |path: &Path| {
            let member = members
                .get(links.get(path).map_or(path, PathBuf::as_path))
                .cloned();
            member.ok_or_else(|| {
                io::Error::other(format!("the exported image lacks the file {}", path.display()))
            })
        };
        let [manifest]: [Manifest; 1] =
            serde_json::from_str(&io::read_to_string(open(Path::new("manifest.json"))?)?)?;
        let config = io::read_to_string(open(&manifest.config)?)?.into_bytes();
        let Config {
            architecture,
            rootfs: RootFs { diff_ids: layers },
        } = serde_json::from_slice(&config)?;
        let contents = layers
            .iter()
            .zip(&manifest.layers)
            .map(|(id, path)| Ok((id.clone(), open(path)?)));
        let contents = contents.collect::<io::Result<_>>()?;
        Ok(Self {
            id: format!("sha256:{}", hex::encode(Sha256::digest(&config))),
            architecture,
            layers,
            config,
            contents,
        })
    }

    /// Returns the total size of `layers` in bytes.
    pub fn size(&self, layers: &BTreeSet<String>) -> u64 {
        layers
            .iter()
            .filter_map(|id| self.contents.get(id))
            .map(|member| member.size)
            .sum()
    }

    /// Writes an archive that describes the whole image without a name, but has the data of only `layers`.
    pub fn write<W: Write>(&self, layers: &BTreeSet<String>, to: W) -> io::Result<W> {
        let mut archive = tar::Builder::new(to);
        let mut append = |path: &str, size: u64, data: &mut dyn Read| {
            let mut header = tar::Header::new_gnu();
            header.set_size(size);
            header.set_mode(0o644);
            archive.append_data(&mut header, path, data)
        };
        let path = |digest: &String| format!("blobs/{}", digest.replace(':', "/"));
        let paths: Vec<_> = self.layers.iter().map(path).collect();
        let manifest = json!([{"Config": path(&self.id), "Layers": paths}]).to_string();
        append("manifest.json", manifest.len() as u64, &mut manifest.as_bytes())?;
        append(
            &path(&self.id),
            self.config.len() as u64,
            &mut self.config.as_slice(),
        )?;
        for (digest, member) in self
            .contents
            .iter()
            .filter(|(digest, _)| layers.contains(*digest))
        {
            append(&path(digest), member.size, &mut member.clone())?;
        }
        archive.into_inner()
    }
}
