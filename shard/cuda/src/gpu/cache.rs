//! Caches compiled kernels on disk. A file's name is a hash of everything that determines its
//! content, and the file starts with a digest of that content. A file damaged by a crash or a
//! failing disk is therefore recompiled, never loaded. An unwritable cache folder only costs
//! compilation time.

use crate::device::DeviceError;
use obelysk_protocol::transcript::{Blake2s, Digest};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// Size in bytes of the digest that precedes a compiled image.
const HEADER_BYTES: usize = 32;

/// Cache key: everything that a compiled image depends on.
#[derive(Clone, Copy, Debug)]
pub struct Key<'a> {
    /// Source code of the kernels.
    pub text: &'a str,
    /// Compiler options, including the architecture.
    pub options: &'a [String],
    /// Version of the compiler.
    pub compiler: (u32, u32),
    /// Version of the driver.
    pub driver: u32,
}

impl Key<'_> {
    fn file_name(&self) -> String {
        let text = format!(
            "{:?} {:?} {}\n{}",
            self.options, self.compiler, self.driver, self.text
        );
        let name = hex::encode(&Blake2s::hash(0, text.as_bytes())[..16]);
        format!("kernels-{name}.bin")
    }
}

fn digest(bytes: &[u8]) -> Digest {
    Blake2s::hash(1, bytes)
}

/// Loads the image cached for `key` in `folder`. On a miss, compiles the image with `compile` and
/// caches it. An intact file that fails to load, for example one written by another driver with the
/// same version, is recompiled once.
///
/// # Errors
/// Errors from `compile`, and errors from `load` for a freshly compiled image.
pub fn load_or_compile<T>(
    folder: &Path,
    key: &Key<'_>,
    compile: impl FnOnce() -> Result<Vec<u8>, DeviceError>,
    load: impl Fn(&[u8]) -> Result<T, DeviceError>,
) -> Result<T, DeviceError> {
    let path = folder.join(key.file_name());
    if let Some(bytes) = read_image(&path) {
        match load(&bytes) {
            Ok(module) => return Ok(module),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cached kernels failed to load; recompiling them");
                // If the removal fails, the file is overwritten below.
                let _ = std::fs::remove_file(&path);
            }
        }
    }
    let bytes = compile()?;
    let module = load(&bytes)?;
    if let Err(error) = write_image(folder, &path, &bytes) {
        tracing::warn!(folder = %folder.display(), %error, "cannot cache compiled kernels; they will be recompiled at every start");
    }
    Ok(module)
}

/// Returns the cached image, or `None` if the file is missing or does not match its digest.
fn read_image(path: &Path) -> Option<Vec<u8>> {
    let file = std::fs::read(path).ok()?;
    let (head, body) = file.split_at_checked(HEADER_BYTES)?;
    if head == digest(body) {
        return Some(body.to_vec());
    }
    tracing::warn!(path = %path.display(), "cached kernels are corrupt; recompiling them");
    None
}

/// Writes a cache file atomically. Only the owner may access the folder, because
/// its files are executed.
fn write_image(folder: &Path, path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    std::fs::create_dir_all(folder)?;
    std::fs::set_permissions(folder, std::fs::Permissions::from_mode(0o700))?;
    let contents = [digest(bytes).as_slice(), bytes].concat();
    obelysk_files::replace(path, &contents, obelysk_files::Access::Umask)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn cached_image_is_reused_and_corrupt_image_is_recompiled() {
        let folder = tempfile::tempdir().unwrap();
        let options = ["--gpu-architecture=sm_90".to_owned()];
        let key = Key {
            text: "kernels",
            options: &options,
            compiler: (12, 9),
            driver: 12080,
        };
        let compilations = Cell::new(0);
        let compile = || {
            compilations.set(compilations.get() + 1);
            Ok(vec![1, 2, 3])
        };
        let cache_folder = folder.path().join("cache");
        let get = |key: &Key<'_>| {
            load_or_compile(&cache_folder, key, compile, |bytes| Ok(bytes.to_vec())).unwrap()
        };
        assert_eq!(
            (get(&key), get(&key), compilations.get()),
            (vec![1, 2, 3], vec![1, 2, 3], 1)
        );
        assert_eq!(
            std::fs::metadata(&cache_folder)
                .unwrap()
                .permissions()
                .mode()
                & 0o777,
            0o700
        );
        let path = folder.path().join("cache").join(key.file_name());
        let intact = std::fs::read(&path).unwrap();
        for damaged in [
            intact[..intact.len() - 1].to_vec(),
            Vec::new(),
            [&intact[..HEADER_BYTES], &[1, 2, 4]].concat(),
        ] {
            let before = compilations.get();
            std::fs::write(&path, damaged).unwrap();
            assert_eq!((get(&key), compilations.get()), (vec![1, 2, 3], before + 1));
        }
        // Every input that affects the content also changes the file name.
        let before = compilations.get();
        get(&Key {
            driver: 12090,
            ..key
        });
        get(&Key {
            compiler: (13, 0),
            ..key
        });
        get(&Key {
            text: "others",
            ..key
        });
        get(&Key {
            options: &[],
            ..key
        });
        assert_eq!(compilations.get(), before + 4);
    }

    #[test]
    fn unwritable_cache_folder_is_not_an_error() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("file");
        std::fs::write(&file, []).unwrap();
        let key = Key {
            text: "",
            options: &[],
            compiler: (12, 9),
            driver: 0,
        };
        let image =
            load_or_compile(&file, &key, || Ok(vec![7]), |bytes| Ok(bytes.to_vec())).unwrap();
        assert_eq!(image, [7]);
    }

    #[test]
    fn image_that_fails_to_load_is_recompiled_once() {
        let folder = tempfile::tempdir().unwrap();
        let key = Key {
            text: "kernels",
            options: &[],
            compiler: (12, 9),
            driver: 12080,
        };
        let load = |loadable_byte: u8| {
            move |bytes: &[u8]| {
                if bytes == [loadable_byte] {
                    Ok(loadable_byte)
                } else {
                    Err(DeviceError::NoDriver)
                }
            }
        };
        assert_eq!(
            load_or_compile(folder.path(), &key, || Ok(vec![1]), load(1)),
            Ok(1)
        );
        assert_eq!(
            load_or_compile(folder.path(), &key, || Ok(vec![2]), load(2)),
            Ok(2),
            "the first image no longer loads, so it is recompiled"
        );
        assert_eq!(
            load_or_compile(
                folder.path(),
                &key,
                || panic!("the second image should be cached"),
                load(2)
            ),
            Ok(2)
        );
        assert_eq!(
            load_or_compile(folder.path(), &key, || Ok(vec![4]), load(3)),
            Err(DeviceError::NoDriver)
        );
    }
}
