//! The images that a member has got for a restore, and those that the restore replaces.
//!
//! An upload stays a file until its turn, because Docker applies the names in an archive as soon as
//! it loads one.

use std::fs::{self, File};
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::path::PathBuf;

use coracle_disk::directories::create_private_dir;
use coracle_node_driver::images::ARCHIVE_BYTES_MAX;
use coracle_node_driver::volumes::Urgency;
use coracle_peers::transfer::Chunks;
use futures_util::future::BoxFuture;

use crate::gather::Saver;
use crate::parts::Part;
use crate::room::Room;

/// The file of one uploaded image. Its methods block.
#[derive(Debug)]
pub struct UploadedImage {
    pub(super) saver: Saver,
    pub(super) directory: PathBuf,
    /// The ID of the upload, which has only letters and digits.
    pub(super) id: String,
}

/// The contents of an imported image.
#[expect(missing_debug_implementations, reason = "a stream has none")]
pub struct ExportedImage {
    pub chunks: Chunks,
    pub is_container: bool,
}

impl UploadedImage {
    fn path(&self) -> PathBuf {
        self.directory.join(format!("upload-{}", self.id))
    }

    /// Pieces must arrive in order. They need not be durable, because the import verifies the file.
    pub fn write(&self, offset: u64, piece: &[u8]) -> io::Result<()> {
        create_private_dir(&self.directory)?;
        let reserve = self.saver.reserve(Urgency::Once)?;
        Room::at(&self.directory, reserve).check(piece.len())?;
        let mut options = File::options();
        let options = options.write(true).create(true).truncate(false);
        let mut file = options.open(self.path())?;
        if offset > file.metadata()?.len().min(ARCHIVE_BYTES_MAX) {
            let message = "an earlier piece is missing, or the image is too large";
            return Err(io::Error::other(message));
        }
        file.seek(SeekFrom::Start(offset))?;
        file.write_all(piece)
    }

    pub fn open(&self) -> io::Result<File> {
        File::open(self.path())
    }

    /// The file need not exist.
    pub fn remove(&self) -> io::Result<()> {
        match fs::remove_file(self.path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

impl Saver {
    /// Fetches an imported image from any node, or returns `None` if there is no such image.
    pub fn export_image(&self, name: String) -> BoxFuture<'_, io::Result<Option<ExportedImage>>> {
        Box::pin(async move {
            let Some(image) = self.list_images(Some(&[name])).await.pop() else {
                return Ok(None);
            };
            let chunks = self.fetch_image(&image).await.map_err(io::Error::other)?;
            let is_container =
                matches!(image.part, Part::Image { is_container, .. } if is_container);
            Ok(Some(ExportedImage {
                chunks,
                is_container,
            }))
        })
    }
}
