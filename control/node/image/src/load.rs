//! Images that come in: `docker load` and `docker import`.

use std::io::Read;

use jiff::Timestamp;

use crate::archive::{Archive, Section, spool};
use crate::changes;
use crate::config::{Document, History, ImageConfig, RootFs, architecture};
use crate::digest::Digest;
use crate::error::ImageError;
use crate::free_space::FreeSpace;
use crate::manifest::{self, Manifest};
use crate::store::{Store, new_reference, normalize, with_digest};
use crate::writer::{NewImage, Writer};

/// Most layers of an image; Docker's.
const LAYERS_MAX: usize = 127;

/// An image that was taken in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loaded {
    /// Its id.
    pub id: Digest,
    /// References that name it now.
    pub references: Vec<String>,
}

impl Store {
    /// Takes the images of an archive in, as `docker save` or a builder of OCI images writes it, plain or compressed by
    /// gzip or zstd. All of them or, after an error, none.
    pub fn load(&self, archive: impl Read) -> Result<Vec<Loaded>, ImageError> {
        let space = FreeSpace::at(&self.dir)?;
        let archive = Archive::index(spool(archive, &self.drafts(), &space)?)?;
        let images = manifest::read(&archive)?;
        let mut writer = self.lock()?;
        let loaded: Vec<_> = images
            .iter()
            .map(|image| take_in(&mut writer, &archive, image, &space))
            .collect::<Result<_, _>>()?;
        writer.commit(&loaded)?;
        Ok(loaded.into_iter().map(|image| Loaded { id: image.id, references: image.references }).collect())
    }

    /// Takes in the image `wanted` that another node sent, and nothing else of the archive. One that is wanted by its id,
    /// as in `NAME@ID`, must have that; in `NAME@DIGEST` the archive has to prove that a registry's digest means it. Either is
    /// listed under its name, which means it together with the digest alone.
    pub fn receive(&self, archive: impl Read, wanted: &str) -> Result<Loaded, ImageError> {
        let expected = wanted.split_once('@').and_then(|(_, id)| id.parse::<Digest>().ok());
        let space = FreeSpace::at(&self.dir)?;
        let archive = Archive::index(spool(archive, &self.drafts(), &space)?)?;
        let images = manifest::read(&archive)?;
        let [image] = images.as_slice() else {
            return Err(ImageError::archive(format!("it has {} images, one was wanted", images.len())));
        };
        let found = Digest::of(&image.config);
        let chain = match expected.filter(|expected| *expected != found) {
            Some(expected) => {
                let chain = manifest::chain(&archive, expected).ok();
                let proven = chain.filter(|chain| chain.config().digest == found);
                Some(proven.ok_or(ImageError::Digest { expected, found })?)
            }
            None => None,
        };
        let references = match &chain {
            Some(chain) => vec![with_digest(wanted, chain.digest())?],
            None if expected.is_some() => vec![with_digest(wanted, found)?],
            None => vec![normalize(wanted)?],
        };
        let mut writer = self.lock()?;
        let new = NewImage { references, chain, ..take_in(&mut writer, &archive, image, &space)? };
        writer.commit(std::slice::from_ref(&new))?;
        Ok(Loaded { id: new.id, references: new.references })
    }

    /// Makes an image of one layer from the archive of a root file system. `changes` are instructions of a Dockerfile
    /// (`CMD ["/bin/app"]`); `message` is kept in its history.
    pub fn import(
        &self,
        root: impl Read,
        reference: Option<&str>,
        changes: &[String],
        message: &str,
    ) -> Result<Loaded, ImageError> {
        let references = reference.map(new_reference).transpose()?.into_iter().collect();
        let mut config = ImageConfig::default();
        changes.iter().try_for_each(|change| changes::apply(&mut config, change))?;
        let space = FreeSpace::at(&self.dir)?;
        let spooled = spool(root, &self.drafts(), &space)?;
        let mut writer = self.lock()?;
        let found =
            Digest::of_all(Section::whole(&spooled)).map_err(ImageError::io("read", self.drafts()))?;
        // Other changes of the same root file system make another image of the same layer.
        if !writer.has_layer(found) {
            writer.add_layer(Section::whole(&spooled), found, &space)?;
        }
        let created = Timestamp::now().to_string();
        let document = Document {
            architecture: architecture().to_owned(),
            os: "linux".to_owned(),
            created: created.clone(),
            config,
            rootfs: RootFs { kind: "layers".to_owned(), diff_ids: vec![found] },
            history: vec![History { created, comment: message.to_owned() }],
        };
        let config = serde_json::to_vec(&document).map_err(ImageError::io("write", &self.dir))?;
        let new = NewImage { id: Digest::of(&config), config, references, chain: None };
        writer.commit(std::slice::from_ref(&new))?;
        Ok(Loaded { id: new.id, references: new.references })
    }
}

fn take_in(
    writer: &mut Writer,
    archive: &Archive,
    image: &Manifest,
    space: &FreeSpace,
) -> Result<NewImage, ImageError> {
    let layers = diff_ids(&image.config, image.layers.len()).map_err(ImageError::archive)?;
    for (file, expected) in image.layers.iter().zip(&layers) {
        if !writer.has_layer(*expected) {
            writer.add_layer(archive.open(file)?, *expected, space)?;
        }
    }
    // A name with a digest speaks of a manifest in a registry, which an archive does not have.
    let named = image.references.iter().filter(|name| !name.contains('@'));
    let references = named.map(|name| normalize(name)).collect::<Result<_, _>>()?;
    Ok(NewImage { id: Digest::of(&image.config), config: image.config.clone(), references, chain: None })
}

/// The layers that an image has by its configuration, the lowest first, of which `found` came with it; or what is wrong.
pub fn diff_ids(config: &[u8], found: usize) -> Result<Vec<Digest>, String> {
    let document: Document =
        serde_json::from_slice(config).map_err(|error| format!("the image's configuration: {error}"))?;
    let layers = document.rootfs.diff_ids;
    if layers.len() == found && found <= LAYERS_MAX {
        return Ok(layers);
    }
    let told = layers.len();
    Err(format!("it has {found} layers, {told} by the image's configuration; {LAYERS_MAX} are possible"))
}
