//! Reads files that the kernel generates on demand, such as the files in /proc. They report no
//! size, so the standard library would need many small reads to reach their end.
//!
//! `read` reads one file, usually with a single read(2). `OpenFileCache` is for the statistics of
//! containers, where each cgroup has several small files, and opening one costs more than reading
//! it. The cache has two modes:
//!
//! - `default`, for a command that reads the files once. It keeps their parent directories open, to
//!   shorten the lookup of each path. For `/sys/fs/cgroup/system.slice/web.scope/cpu.stat`, the
//!   *directory* is `web.scope`, and its *parent* is `system.slice`.
//! - `new_with_raised_fd_limit`, for a process that reads them again and again. It keeps the files
//!   themselves open, since the kernel generates fresh contents for each read from offset 0. It
//!   also remembers the contents of *settings*, which are files that rarely change, for a minute.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};

use nix::fcntl::{OFlag, openat};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::stat::Mode;

/// The page size, which is how much of a /proc file the kernel generates per read (`seq_read_iter`
/// in fs/seq_file.c).
const PAGE_BYTES: usize = 4096;

/// Reads a kernel-generated file. Every line must be shorter than half a page.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    read_opened_file(File::open(path)?)
}

/// Reads a kernel-generated file that is open and still at its start. Every line must be shorter
/// than half a page.
pub fn read_opened_file(mut file: impl Read) -> io::Result<String> {
    let mut text = Vec::new();
    let mut page = [0; PAGE_BYTES];
    loop {
        match file.read(&mut page) {
            Ok(size) => {
                text.extend(&page[..size]);
                // The kernel fills each page with whole lines, so a read of less than half a page
                // means that the file has ended.
                if size < PAGE_BYTES / 2 {
                    break;
                }
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }

    Ok(String::from_utf8(text).unwrap_or_else(|error| escape_invalid_utf8(error.as_bytes())))
}

/// Converts a name from the kernel to a string. Bytes that are not UTF-8 are escaped, as in `\xfc`,
/// so that names that differ only in such bytes stay different.
pub fn escape_invalid_utf8(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// Speeds up reading files such as cgroup statistics, which take longer to open than to read.
#[derive(Debug, Default)]
pub struct OpenFileCache {
    entries: RwLock<FileCacheEntries>,
    /// The maximum number of files kept open. With 0, every read opens its file again.
    max_open_files: usize,
    /// Cached handles of parent directories, so that files can be opened by a short relative path,
    /// which is faster. Used only if `max_open_files` is 0.
    parents: [OnceLock<ParentDirectory>; MAX_PARENT_DIRECTORIES],
}

const MAX_PARENT_DIRECTORIES: usize = 16;

/// A directory's path, and the result of opening it.
type ParentDirectory = (OsString, io::Result<File>);

/// Per-file values, keyed by directory. The key is an `OsString` because bytes compare faster than
/// paths.
type FilesByDirectory<T> = HashMap<OsString, Vec<(&'static str, T)>>;

#[derive(Debug, Default)]
struct FileCacheEntries {
    open: FilesByDirectory<File>,
    /// The number of files in `open`.
    count: usize,
    /// The contents of settings files, each with the time at which it was read.
    settings: FilesByDirectory<(Instant, String)>,
}

impl FileCacheEntries {
    fn insert_open_file(&mut self, directory: &Path, name: &'static str, file: File) {
        let files = self.open.entry(directory.into()).or_default();
        let is_new = files.iter().all(|(file_name, _)| *file_name != name);
        files.retain(|(file_name, _)| *file_name != name);
        files.push((name, file));
        if is_new {
            self.count += 1;
        }
    }

    fn cache_settings_file_text(&mut self, directory: &Path, name: &'static str, text: String) {
        let files = self.settings.entry(directory.into()).or_default();
        files.retain(|(file_name, _)| *file_name != name);
        files.push((name, (Instant::now(), text)));
    }
}

fn find_cached_file<'d, T>(
    cache: &'d FilesByDirectory<T>,
    directory: &Path,
    name: &str,
) -> Option<&'d T> {
    let mut files = cache.get(directory.as_os_str())?.iter();
    files.find_map(|(file_name, value)| (*file_name == name).then_some(value))
}

const SETTING_CACHE_TTL: Duration = Duration::from_mins(1);

/// The kernel's default for the hard limit on open files (`INR_OPEN_MAX` in linux/fs.h), which stays
/// in force without systemd. The leases of 300 containers can need more.
const KERNEL_HARD_FD_LIMIT: u64 = 4096;
const SYSTEMD_HARD_FD_LIMIT: u64 = 524_288;

/// Raises the soft limit on open files to the hard limit, and returns the resulting limit. First
/// replaces the kernel's default hard limit with systemd's, which needs `CAP_SYS_RESOURCE`.
pub fn raise_fd_limit() -> u64 {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap_or_default();
    let set_limit = |limit| setrlimit(Resource::RLIMIT_NOFILE, limit, limit).is_ok();
    if hard == KERNEL_HARD_FD_LIMIT && set_limit(SYSTEMD_HARD_FD_LIMIT) {
        return SYSTEMD_HARD_FD_LIMIT;
    }
    if set_limit(hard) { hard } else { soft }
}

impl OpenFileCache {
    /// Raises the process's open file limit, and creates a cache that may use a quarter of it.
    pub fn new_with_raised_fd_limit() -> Self {
        let max_open_files = raise_fd_limit() / 4;
        Self {
            max_open_files: usize::try_from(max_open_files).unwrap_or(usize::MAX),
            ..Self::default()
        }
    }

    fn keeps_files_open(&self) -> bool {
        self.max_open_files > 0
    }

    fn lock_for_read(&self) -> RwLockReadGuard<'_, FileCacheEntries> {
        self.entries.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_for_write(&self) -> RwLockWriteGuard<'_, FileCacheEntries> {
        self.entries.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens `directory/name` relative to a cached handle of the directory's parent. This saves
    /// resolving the full path, which would take a third of the time of reading the file.
    fn open_via_parent_dir(&self, directory: &Path, name: &str) -> io::Result<File> {
        match self.try_open_relative_to_parent(directory, name) {
            Some(file) => Ok(file),
            // Fall back to the full path: the parent directory may have been recreated since it was
            // opened.
            None => File::open(directory.join(name)),
        }
    }

    /// Opens `directory/name` with openat(2), relative to the cached handle of the directory's
    /// parent. Returns `None` on any failure.
    fn try_open_relative_to_parent(&self, directory: &Path, name: &str) -> Option<File> {
        let (parent_path, directory_name) = directory.to_str()?.rsplit_once('/')?;
        let parent = self.get_or_open_cached_dir_handle(parent_path)?;
        let relative_path = [directory_name, name].join("/");
        let fd = openat(parent, relative_path.as_str(), OFlag::O_CLOEXEC, Mode::empty());
        fd.ok().map(File::from)
    }

    /// Returns the cached handle of the directory `path`, opening it in the first free slot if
    /// necessary. Returns `None` if it could not be opened, or other directories fill all slots.
    fn get_or_open_cached_dir_handle(&self, path: &str) -> Option<&File> {
        // Slots fill from the front, so the loop reaches either the slot of `path` or a free one to
        // claim.
        for slot in &self.parents {
            let (slot_path, handle) = slot.get_or_init(|| (path.into(), File::open(path)));
            if slot_path == path {
                return handle.as_ref().ok();
            }
        }
        None
    }

    /// Reads the file `name` in `directory`. Returns an empty string if the file is missing or
    /// unreadable.
    pub fn read(&self, directory: &Path, name: &'static str) -> String {
        if self.keeps_files_open() {
            return self.read_and_keep_open(directory, name);
        }
        self.open_via_parent_dir(directory, name).and_then(read_opened_file).unwrap_or_default()
    }

    fn read_and_keep_open(&self, directory: &Path, name: &'static str) -> String {
        let entries = self.lock_for_read();
        // If the cached file cannot be read, its cgroup was probably deleted. Reopen the file,
        // because a new cgroup may have the same name.
        let open_file = find_cached_file(&entries.open, directory, name);
        if let Some(Ok(text)) = open_file.map(|file| read_opened_file(OffsetReader::new(file))) {
            return text;
        }

        let has_room = entries.count < self.max_open_files;
        // Release the read lock before opening the file, and before taking the write lock below.
        drop(entries);
        let Ok(file) = File::open(directory.join(name)) else {
            return String::new();
        };
        let text = read_opened_file(OffsetReader::new(&file)).unwrap_or_default();

        if has_room {
            self.lock_for_write().insert_open_file(directory, name, file);
        }

        text
    }

    /// Reads a rarely changing settings file. The returned contents may be up to a minute old.
    pub fn read_settings_file_with_ttl_cache(
        &self,
        directory: &Path,
        name: &'static str,
    ) -> String {
        // A cache that keeps no files open serves a command that reads each file once, so
        // remembering the contents would be useless.
        if !self.keeps_files_open() {
            return self.read(directory, name);
        }

        if let Some((read_at, text)) =
            find_cached_file(&self.lock_for_read().settings, directory, name)
            && read_at.elapsed() < SETTING_CACHE_TTL
        {
            return text.clone();
        }

        let text = self::read(directory.join(name)).unwrap_or_default();
        self.lock_for_write().cache_settings_file_text(directory, name, text.clone());
        text
    }

    /// Closes the files of every directory for which `should_keep` is false. An open file would
    /// keep a deleted cgroup alive in the kernel.
    pub fn evict_files_of_unwanted_directories(&self, should_keep: impl Fn(&Path) -> bool) {
        let mut entries = self.lock_for_write();
        let should_keep = |directory: &OsString| should_keep(Path::new(directory));
        entries.open.retain(|directory, _| should_keep(directory));
        entries.settings.retain(|directory, _| should_keep(directory));
        entries.count = entries.open.values().map(Vec::len).sum();
    }
}

/// Reads a file at a private offset, so that several threads can share one open file.
struct OffsetReader<'f> {
    file: &'f File,
    offset: u64,
}

impl<'f> OffsetReader<'f> {
    fn new(file: &'f File) -> Self {
        Self { file, offset: 0 }
    }
}

impl Read for OffsetReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let size = self.file.read_at(buffer, self.offset)?;
        self.offset += size as u64;
        Ok(size)
    }
}

#[cfg(test)]
mod tests {
    use super::{OpenFileCache, PAGE_BYTES, read, read_opened_file};
    use std::io::{self, Read};

    /// Imitates a /proc file: each read returns the whole lines that fit into the buffer. Also
    /// counts the reads.
    struct FakeSeqFile<'a> {
        unread: &'a str,
        reads: usize,
    }

    impl Read for FakeSeqFile<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.reads += 1;
            let limit = self.unread.len().min(buffer.len());
            let size = self.unread[..limit].rfind('\n').map_or(0, |index| index + 1);
            let (page, rest) = self.unread.split_at(size);

            buffer[..size].copy_from_slice(page.as_bytes());
            self.unread = rest;
            Ok(size)
        }
    }

    #[test]
    fn a_small_file_is_one_read_and_a_large_one_is_read_whole() {
        let line = "1:ab:/\n";
        let lines_below_half_a_page = PAGE_BYTES / 2 / line.len() - 1;
        // 10,000 lines fill 17 pages, and a short 18th read shows the end.
        for (lines, reads) in [(0, 1), (1, 1), (lines_below_half_a_page, 1), (10_000, 18)] {
            let text = line.repeat(lines);
            let mut file = FakeSeqFile { unread: &text, reads: 0 };
            assert_eq!(read_opened_file(&mut file).unwrap(), text);
            assert_eq!(file.reads, reads, "{lines} lines");
        }
    }

    #[test]
    fn a_file_that_is_kept_open_returns_its_current_contents() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("number");
        for files in [OpenFileCache::default(), OpenFileCache::new_with_raised_fd_limit()] {
            for text in ["1\n", "2\n"] {
                std::fs::write(&path, text).unwrap();
                assert_eq!(files.read(directory.path(), "number"), text);
            }

            assert_eq!(files.read_settings_file_with_ttl_cache(directory.path(), "number"), "2\n");
            files.evict_files_of_unwanted_directories(|_| false);
            assert_eq!(files.read(directory.path(), "none"), "");
        }
    }

    #[test]
    fn the_kernels_files_are_read_whole() {
        for path in ["/proc/filesystems", "/proc/sys/kernel/random/boot_id"] {
            assert_eq!(read(path).unwrap(), std::fs::read_to_string(path).unwrap());
        }
        assert!(read("/proc/sys/none").is_err());
    }
}
