//! Restores a directory of the node.
//!
//! The directory may be a mount point, so it cannot be exchanged like a volume. The archive is extracted inside it, and the
//! entries are then swapped while a mark keeps tasks from starting. Every path goes through a descriptor of the directory,
//! so a link that a task plants there leads nowhere.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use mesh_archive::space::{Guard, Guarded, Space};
use mesh_archive::tree;
use mesh_archive::volume::{Snapshot, read_tar};
use mesh_model::data::{Backing, is_system_directory};
use mesh_model::object::Finding;
use mesh_model::spec::Mount;
use rustix::fs::{Mode, OFlags, mkdirat, openat, renameat};

use super::{NamedVolume, Restored};
use crate::error::RuntimeError;
use crate::files::{create_private_dir, random_id, remove_dir_all};
use crate::images::transfer::Receiver;
use crate::native::mounts::create_public_dir;
use crate::native::rootfs::copy_tree::copy_attributes;
use crate::task::{ExistingTask, RunState};
use crate::volume::disk_usage;
use crate::volume::marks::{Mark, mark_name, overlaps};
use crate::volume::places::{NOT_CONTENTS, STAGING, inspect};

/// An open directory. Renaming it, or replacing it with a link, does not affect [`Self::path`].
struct Anchor(File);

impl Anchor {
    fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}/.", self.0.as_raw_fd()))
    }

    /// Creates and opens the subdirectory `name`, which only root can enter.
    fn create(&self, name: &str) -> io::Result<Self> {
        mkdirat(&self.0, name, Mode::RWXU)?;
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(Self(openat(&self.0, name, flags, Mode::empty())?.into()))
    }

    /// Moves the directory's contents to `to`, except for the entry `kept`.
    fn move_contents(&self, to: &Self, kept: &str) -> io::Result<()> {
        let names = fs::read_dir(self.path())?.map(|entry| Ok(entry?.file_name()));
        for name in names.collect::<io::Result<Vec<OsString>>>()? {
            if name != kept && NOT_CONTENTS.iter().all(|other| name != *other) {
                renameat(&self.0, &name, &to.0, &name)?;
            }
        }
        Ok(())
    }
}

impl NamedVolume {
    /// Returns the directory that this handle stands for, if its name is a path or its volume binds a directory.
    pub(super) async fn directory(&self) -> Result<Option<PathBuf>, RuntimeError> {
        if self.name.starts_with('/') {
            return Ok(Some(PathBuf::from(&self.name)));
        }
        let volume = self.find_any().await?;
        let Some(Backing::Directory(path)) = volume.as_ref().map(|it| it.spec.backing()) else {
            return Ok(None);
        };
        Ok(Some(path.into()))
    }

    /// Returns the tasks that use files in `directory`, and have not exited.
    pub(super) async fn directory_users(&self, directory: &Path) -> Vec<ExistingTask> {
        let uses = |mount: &Mount| mount.source.place() == Some(&self.name) || overlaps(mount, directory);
        let mut tasks = self.runtime.list().await;
        tasks.retain(|task| {
            !matches!(task.state, RunState::Exited { .. }) && task.launch.options.mounts.iter().any(uses)
        });
        tasks
    }

    /// Replaces the contents of `directory` with a tar archive, and keeps the old ones as a stale volume.
    ///
    /// Fails without changing anything if the archive is invalid or does not fit. Unless `overwrite` is set, also fails if
    /// the directory has contents or is in use.
    pub(super) async fn restore_directory(
        self,
        directory: PathBuf,
        archive: Receiver,
        overwrite: bool,
    ) -> Result<Restored, RuntimeError> {
        let _lock = self.run(Self::lock_directory).await?;
        self.check_directory(&directory, overwrite).await?;
        let path = directory.clone();
        let (top, staging, has_digest) = self.run(move |this| this.stage(&path, archive)).await?;
        let mut restored = Restored {
            has_digest,
            ..Restored::default()
        };
        let staging_path = top.path().join(STAGING);
        // Check again, because a task may have written to the directory during the upload.
        let outcome = match self.check_directory(&directory, overwrite).await {
            Ok(has_contents) => {
                self.swap(&directory, (top, staging), has_contents, &mut restored)
                    .await
            }
            Err(error) => self
                .run(move |_| remove_dir_all(&staging_path))
                .await
                .and(Err(error))
                .map(|()| drop(top)),
        };
        outcome.map(|()| restored)
    }

    /// Waits until no other restore writes to the directory. Tasks can lock the directory itself, so a file stands in.
    fn lock_directory(&self) -> Result<File, RuntimeError> {
        let home = self.volumes.marks().workspace();
        create_private_dir(&home)?;
        let path = home.join(mark_name(&self.name));
        File::create(&path)
            .and_then(|file| file.lock().map(|()| file))
            .map_err(RuntimeError::io("lock", &path))
    }

    /// Returns whether the directory has contents. Fails if the restore may not replace them, or could not keep them.
    async fn check_directory(&self, directory: &Path, overwrite: bool) -> Result<bool, RuntimeError> {
        let users = self.directory_users(directory).await;
        let is_used = !users.is_empty();
        let mounts = users
            .iter()
            .flat_map(|task| &task.launch.options.mounts)
            .filter(|it| !it.read_only);
        let writable: Vec<_> = mounts
            .filter_map(|it| it.source.place())
            .map(PathBuf::from)
            .collect();
        let directory = directory.to_owned();
        self.run(move |this| {
            let is_planted = |path: &&Path| {
                path.is_symlink() && writable.iter().any(|top| path.starts_with(top) && path != top)
            };
            if let Some(link) = directory.ancestors().find(is_planted) {
                return Err(this.refuse(format!("{} is a link that a task can have changed; remove it", link.display())));
            }
            let finding = inspect(&directory);
            let has_contents = finding == Finding::Contents;
            match finding {
                Finding::Other | Finding::Volatile | Finding::Silent => {
                    return Err(this.refuse("it is not a directory on a local disk"));
                }
                _ if !overwrite && has_contents => return Err(this.refuse("it has contents; add --force to replace them")),
                _ if !overwrite && is_used => return Err(this.refuse("it is in use; add --force to restart its tasks")),
                Finding::Missing if directory.is_symlink() => return Err(this.refuse("it is a link to a missing path")),
                Finding::Missing => return Ok(false),
                Finding::Empty | Finding::Contents => {}
            }
            this.check_bounds(&directory).map_err(this.failed())?;
            let old_size = disk_usage(&directory.join(".")).saturating_sub(disk_usage(&directory.join(STAGING)));
            let space = Space::of(&this.volumes.marks().workspace()).map_err(this.failed())?;
            match space.check(old_size) {
                Err(shortage) if has_contents => Err(this.refuse(format!(
                    "there is no space to keep its old contents: {shortage}; move them out of the directory first"
                ))),
                _ => Ok(has_contents),
            }
        })
        .await
    }

    /// Fails if replacing the contents of `directory` would touch more than one application's data.
    fn check_bounds(&self, directory: &Path) -> io::Result<()> {
        let real = directory.canonicalize()?;
        let own = self.volumes.marks().workspace().canonicalize()?;
        let mounted = tree::mount_points()?
            .into_iter()
            .find(|it| it.starts_with(&real) && *it != real);
        let reason = match mounted {
            _ if own.starts_with(&real) => "it contains mesh's own data".to_owned(),
            Some(path) => format!("another file system is mounted in it, at {}", path.display()),
            None if is_system_directory(&real) && !is_system_directory(directory) => {
                format!("it is a link to the system directory {}", real.display())
            }
            None => return Ok(()),
        };
        Err(io::Error::other(format!(
            "{reason}; restore it as a volume with --as NAME"
        )))
    }

    /// Extracts the archive inside `directory`. Returns the directory, the extracted tree, and whether it had a digest.
    fn stage(&self, directory: &Path, archive: Receiver) -> Result<(Anchor, Anchor, bool), RuntimeError> {
        let is_new = !directory.exists();
        let open = || create_public_dir(directory).and_then(|()| File::open(directory));
        let top = Anchor(open().map_err(self.failed())?);
        let leftover = top.path().join(STAGING);
        remove_dir_all(&leftover)?;
        let extract = || {
            let staging = top.create(STAGING)?;
            // An archive without an entry for its root leaves the directory's attributes as they are.
            copy_attributes(&top.0, &staging.0)?;
            let has_digest = read_tar(&staging.path(), Guarded(archive, &Guard::at(&top.path())?))?;
            Ok((staging, has_digest))
        };
        match extract() {
            Ok((staging, has_digest)) => Ok((top, staging, has_digest)),
            Err(error) => {
                remove_dir_all(&leftover)?;
                // A task would start on the empty directory, and a backup would save it.
                if is_new {
                    fs::remove_dir(directory).map_err(self.failed())?;
                }
                Err(self.extraction_failed(&error))
            }
        }
    }

    /// Stops the directory's tasks, and gives it the contents of `staging`. After a failure or a crash, the mark stays
    /// until a restore succeeds.
    async fn swap(
        &self,
        directory: &Path,
        (top, staging): (Anchor, Anchor),
        has_contents: bool,
        restored: &mut Restored,
    ) -> Result<(), RuntimeError> {
        let mark = Mark {
            attempt: Some(0),
            directory: Some(directory.to_owned()),
            ..Mark::default()
        };
        self.run(move |this| this.volumes.marks().set(&mark_name(&this.name), &mark))
            .await?;
        let users = self.directory_users(directory).await;
        self.stop_tasks(users, restored).await?;
        let kept = if has_contents {
            Some(self.create_stale_volume().await?)
        } else {
            None
        };
        restored.previous = kept.as_ref().map(|volume| volume.spec.name.clone());
        self.run(move |this| {
            let name = format!(".mesh-replaced-{:.12}", random_id()?);
            let exchange = || {
                let replaced = top.create(&name)?;
                copy_attributes(&top.0, &replaced.0)?;
                top.move_contents(&replaced, &name)?;
                staging.move_contents(&top, STAGING)?;
                copy_attributes(&staging.0, &top.0)?;
                tree::remove(&top.path().join(STAGING))?;
                rustix::fs::syncfs(&top.0)?;
                Ok(replaced)
            };
            let replaced: Anchor = exchange().map_err(this.failed())?;
            let outcome = match &kept {
                Some(volume) => {
                    keep(&replaced, &volume.mountpoint).and_then(|()| tree::remove(&top.path().join(&name)))
                }
                None => fs::remove_dir(top.path().join(&name)),
            };
            this.volumes.marks().clear(&mark_name(&this.name))?;
            outcome.map_err(|error| {
                this.refuse(format!(
                    "the contents were replaced, but the old ones stay in its entry {name}: {error}"
                ))
            })
        })
        .await
    }
}

/// Durably copies the tree `replaced` into the empty volume at `mountpoint`.
fn keep(replaced: &Anchor, mountpoint: &Path) -> io::Result<()> {
    let guard = Guard::at(mountpoint)?;
    Snapshot::new(&replaced.path(), mountpoint).update(None, &|| guard.take(0))?;
    Ok(rustix::fs::syncfs(File::open(mountpoint)?)?)
}
