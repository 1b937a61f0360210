//! A folder of objects, in a file system or in a bucket (S3, Google Cloud Storage, Azure Blob Storage).
//!
//! A write succeeds only if the object then holds exactly the given bytes. A status that is open to
//! interpretation, such as 409, never counts as success. Optional features of a bucket (conditional writes,
//! bulk deletes) are used until the bucket rejects them. Uploads get a checksum header once the bucket
//! requires one.
//!
//! "The library" in this module and its submodules is the crate `object_store`. Here a *part* is a section of
//! a multipart upload, and a *piece* is a chunk of any size in which an object's bytes are produced or read.
//! "The cluster's marker" is the location marker.

mod aws_container;
mod aws_profile;
mod blobs;
mod bucket;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use backend::pace::{Disk, Pace};
use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use object_store::aws::AmazonS3;
use object_store::local::LocalFileSystem;
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{
    Error as StoreError, GetOptions, GetRange, GetResultPayload, ObjectStore, ObjectStoreExt as _, PutMode,
};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::error::Error;
use crate::folder;
use crate::http::is_unsupported;
use crate::location::{Guard, Place};
use crate::manifest::digest;
use crate::planted::{Fault, is_planted};
use crate::volume;
use bucket::{Bucket, Environment, Service, SingleDeletes};

/// The maximum number of parts of one upload: S3's limit, less a margin.
const MOST_PARTS: u64 = 9_000;

/// The smallest part; S3 requires 5 MiB for all but the last.
const SMALLEST_PART: u64 = 5 << 20;

/// The largest object that is uploaded in one request.
const LARGEST_WHOLE: u64 = 8 << 20;

/// How many parts of a multipart upload are in memory. One is sent while the other is produced or awaits its
/// response.
const PARTS_IN_FLIGHT: usize = 2;

/// The folder with the ids of uploads under way.
const UPLOADS: &str = "upload";

const INVALID_SCHEME: &str = "a backup URL must begin with file://, s3://, gs:// or az://, as in \
                      file:///srv/backups or s3://bucket/path";

/// The most attempts of a write for which the bucket reports a conflict with an object that does not exist.
const CONFLICT_ATTEMPTS: usize = 3;

/// The most attempts to send one part of an upload. This module retries parts itself, because the library
/// does not retry a request that has failed after a long time.
const PART_ATTEMPTS: usize = 3;

/// A folder of objects.
#[derive(Clone)]
pub struct Objects {
    store: Arc<dyn ObjectStore>,
    /// Multipart uploads, if the store has them.
    parts: Option<Arc<dyn MultipartStore>>,
    /// A client of the same bucket that deletes objects one by one, if `store` uses bulk deletes.
    single_deletes: Option<Arc<SingleDeletes>>,
    /// A client of the same bucket that adds a checksum header to each upload.
    checksummed: Option<Arc<AmazonS3>>,
    rejected: Arc<Rejected>,
    /// The path of the folder, if it is in a file system.
    dir: Option<PathBuf>,
    prefix: Path,
    url: Arc<Url>,
    /// Checks each access against the cluster's record. Only a running member has a guard: see `location`.
    guard: Option<Guard>,
    warnings: Arc<[String]>,
}

/// The URL that a folder and those below it were opened with.
struct Url {
    /// A hash of the URL without its credentials and options.
    id: String,
    prefix: Path,
    kind: Kind,
}

enum Kind {
    Bucket,
    Directory(PathBuf),
    /// A directory whose mounts a test changes.
    #[cfg(any(test, feature = "simulated"))]
    Simulated(Box<dyn Fn() -> Place + Send + Sync>),
}

impl Url {
    fn new(server: &str, prefix: &Path, kind: Kind) -> Arc<Url> {
        let id = digest(format!("{server}/{prefix}").as_bytes())[..16].to_owned();
        Arc::new(Url { id, prefix: prefix.clone(), kind })
    }
}

/// The kinds of request that a bucket has rejected, and that are therefore no longer sent.
#[derive(Default)]
struct Rejected {
    conditional_writes: AtomicBool,
    bulk_deletes: AtomicBool,
    uploads_without_checksum: AtomicBool,
}

impl std::fmt::Debug for Objects {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.store, self.prefix)
    }
}

/// The pieces of an object that is being made.
pub type Pieces = mpsc::Receiver<Result<Bytes, Error>>;

impl Objects {
    /// The folder at a URL: `file:///srv/backups`, `s3://bucket/path?endpoint=…&region=…`, `gs://bucket/path`
    /// or `az://container/path?account_name=…`. Credentials and proxies come from the environment. No
    /// connection is made yet.
    ///
    /// # Errors
    /// The URL is invalid, or so is a file that the URL or the environment names.
    pub fn open(url: &str, tls: &tls::Client) -> Result<Objects, Error> {
        Objects::open_in(url, tls, &Environment::of_process())
    }

    fn open_in(url: &str, tls: &tls::Client, environment: &Environment) -> Result<Objects, Error> {
        let url = url.trim_end_matches(['\r', '\n']);
        // `secrets::place` returns the URL without its credentials and options.
        let about = |why: &str| format!("{}: {why}", api::secrets::place(url));
        let mut warnings = Vec::new();
        // A `#` after a blank is probably a comment from an environment file. It stays part of the URL,
        // because earlier backups may have been written to the path that includes the comment.
        if url.contains(" #") || url.contains("\t#") {
            warnings.push(
                "the backup URL contains a # comment, which is treated as part of the URL; in an \
                 environment file, put the comment on a line of its own"
                    .to_owned(),
            );
        }
        let objects =
            Objects::at(url, tls, environment, &mut warnings).map_err(|why| Error::Settings(about(&why)))?;
        Ok(Objects { warnings: warnings.iter().map(|why| about(why)).collect(), ..objects })
    }

    /// Opens the folder at `url`, and adds to `warnings`. The caller prefixes the messages with the URL.
    fn at(
        url: &str,
        tls: &tls::Client,
        environment: &Environment,
        warnings: &mut Vec<String>,
    ) -> Result<Objects, String> {
        let (scheme, rest) = url.split_once("://").ok_or(INVALID_SCHEME)?;
        let service = match scheme {
            "file" if rest.starts_with('/') => {
                let dir = PathBuf::from(rest);
                let prefix = Path::from_absolute_path(&dir).map_err(|error| error.to_string())?;
                return Ok(Objects {
                    url: Url::new("file://", &prefix, Kind::Directory(dir.clone())),
                    dir: Some(dir),
                    prefix,
                    ..Objects::of(Arc::new(LocalFileSystem::new()))
                });
            }
            "file" => {
                return Err("a file URL needs three slashes and an absolute path, as in file:///srv/backups"
                    .to_owned());
            }
            "s3" => Service::S3,
            "gs" => Service::Google,
            "az" => Service::Azure,
            _ => return Err(INVALID_SCHEME.to_owned()),
        };
        let (mut place, query) = rest.split_once('?').unwrap_or((rest, ""));
        // Strip `user:password@`. An `@` without a colon in the first segment belongs to the path.
        if let Some((user, after)) = place.rsplit_once('@')
            && user.split('/').next().is_some_and(|name| name.contains(':'))
        {
            warnings.push("credentials in the URL are ignored: set them in the environment".to_owned());
            place = after;
        }
        let (name, path) = place.split_once('/').unwrap_or((place, ""));
        if name.is_empty() {
            return Err(format!("the URL names no bucket; use the form {scheme}://bucket/path"));
        }
        let prefix = Path::parse(path.trim_matches('/')).map_err(|error| error.to_string())?;
        let Bucket { store, parts, single_deletes, checksummed } =
            Bucket::open(service, name, query, environment, tls, warnings)?;
        let option = |wanted: &str| {
            let found = form_urlencoded::parse(query.as_bytes()).find(|(option, _)| option == wanted);
            found.map(|(_, value)| value).unwrap_or_default()
        };
        let server = format!("{} {}", api::secrets::place(&option("endpoint")), option("account_name"));
        let url = Url::new(&format!("{scheme}://{name} {server}"), &prefix, Kind::Bucket);
        Ok(Objects { parts: Some(parts), single_deletes, checksummed, prefix, url, ..Objects::of(store) })
    }

    /// Warnings about settings that are ignored or probably misread, for the caller to print or log. They
    /// contain no secret.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// The objects of a store of any kind, such as one that fails for a test.
    pub fn of(store: Arc<dyn ObjectStore>) -> Objects {
        let (rejected, prefix, warnings) = Default::default();
        Objects {
            url: Url::new(&store.to_string(), &prefix, Kind::Bucket),
            guard: None,
            warnings,
            store,
            parts: None,
            single_deletes: None,
            checksummed: None,
            rejected,
            dir: None,
            prefix,
        }
    }

    /// The subfolder `name`.
    pub(crate) fn folder(&self, name: &str) -> Objects {
        Objects { prefix: self.path(name), dir: self.dir.as_ref().map(|dir| dir.join(name)), ..self.clone() }
    }

    fn path(&self, name: &str) -> Path {
        join(&self.prefix, name)
    }

    /// The same objects as a directory, for which `place` returns what is mounted there.
    #[cfg(any(test, feature = "simulated"))]
    #[must_use]
    pub fn as_directory(self, place: impl Fn() -> Place + Send + Sync + 'static) -> Objects {
        let url = Url::new(&self.store.to_string(), &self.prefix, Kind::Simulated(Box::new(place)));
        Objects { url, ..self }
    }

    /// Returns a handle whose accesses `guard` checks, or an unchecked handle for `None`.
    pub(crate) fn guarded(&self, guard: Option<Guard>) -> Objects {
        Objects { guard, ..self.clone() }
    }

    /// The hash that identifies the URL in the cluster's record.
    pub(crate) fn url(&self) -> &str {
        &self.url.id
    }

    /// Whether the URL is a path, at which another directory can appear at any time.
    pub(crate) fn is_directory(&self) -> bool {
        !matches!(self.url.kind, Kind::Bucket)
    }

    /// What the URL leads to.
    pub(crate) async fn place(&self) -> Result<Place, Error> {
        let dir = match &self.url.kind {
            Kind::Bucket => return Ok(Place::Bucket),
            Kind::Directory(dir) => dir.clone(),
            #[cfg(any(test, feature = "simulated"))]
            Kind::Simulated(place) => return Ok(place()),
        };
        let finding = on_disk_thread(move || match dir.canonicalize() {
            Ok(dir) => Ok(Place::Directory(volume::of(&dir))),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Place::Missing(volume::of_missing(&dir))),
            Err(error) => Err(Error::Local(format!("cannot read {}: {error}", dir.display()))),
        });
        finding.await.map_err(Error::local)?
    }

    /// Whether an object exists.
    pub(crate) async fn exists(&self, name: &str) -> Result<bool, Error> {
        self.has(&self.path(name)).await.map_err(Error::store("read", name))
    }

    async fn has(&self, path: &Path) -> Result<bool, StoreError> {
        match self.store.head(path).await {
            Err(StoreError::NotFound { .. }) => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// Fails if this is a guarded directory that lacks the cluster's marker.
    async fn require_marker(&self) -> Result<(), Error> {
        let guard =
            self.guard.as_ref().filter(|_| self.is_directory() && !is_planted(Fault::WritesUnguarded));
        let Some(marker) = guard.and_then(|guard| guard.marker(self.url())) else { return Ok(()) };
        let exists =
            self.has(&join(&self.url.prefix, &marker)).await.map_err(Error::store("read", &marker))?;
        if exists { Ok(()) } else { Err(Guard::missing_marker()) }
    }

    /// The path of the cluster's marker, if this is a guarded directory.
    fn marker_file(&self) -> Option<PathBuf> {
        let Kind::Directory(root) = &self.url.kind else { return None };
        Some(root.join(self.guard.as_ref()?.marker(self.url())?))
    }

    /// Fails if the guard allows no change now.
    async fn require_writable(&self) -> Result<(), Error> {
        if let Some(guard) = &self.guard {
            guard.check_writable(self.url())?;
        }
        self.require_marker().await
    }

    /// Writes an object. An existing one with other bytes is replaced.
    pub(crate) async fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), Error> {
        self.require_writable().await?;
        let written = self.put_unguarded(name, bytes).await;
        // If a network share was unmounted during the write, the file may have gone to the local disk
        // instead. So the marker is checked again.
        self.require_marker().await.and(written)
    }

    async fn put_unguarded(&self, name: &str, bytes: Vec<u8>) -> Result<(), Error> {
        if let Some(dir) = &self.dir {
            return put_file(dir.join(name), self.marker_file(), bytes.len() as u64, [Ok(bytes.into())])
                .await;
        }
        let path = self.path(name);
        let bytes = Bytes::from(bytes);
        let mut written = self.put_object(&path, bytes.clone()).await;
        // A bucket with Object Lock rejects uploads without a checksum, and its error names the header
        // `Content-MD5`. Retry with a checksum.
        if written.as_ref().is_err_and(|error| error.to_string().to_ascii_lowercase().contains("content-md5"))
        {
            self.rejected.uploads_without_checksum.store(true, Ordering::Relaxed);
            written = self.put_object(&path, bytes).await;
        }
        written.map_err(Error::store("write", name))
    }

    /// The client that adds checksums, if the bucket has rejected an upload without one. Only the write of a
    /// small object detects that, but a leader always writes a small object before any large one.
    fn checksummed(&self) -> Option<&AmazonS3> {
        self.checksummed.as_deref().filter(|_| self.rejected.uploads_without_checksum.load(Ordering::Relaxed))
    }

    /// Writes an object to a bucket. It first tries to create the object on the condition that none exists,
    /// because some buckets require that condition, and some access roles may not overwrite objects.
    async fn put_object(&self, path: &Path, bytes: Bytes) -> Result<(), StoreError> {
        let store = self.checksummed().map_or(&*self.store, |store| store);
        let overwrite = async || store.put(path, bytes.clone().into()).await.map(drop);
        if self.rejected.conditional_writes.load(Ordering::Relaxed) {
            return overwrite().await;
        }
        let mut attempts = 0;
        loop {
            attempts += 1;
            let conflict = match store.put_opts(path, bytes.clone().into(), PutMode::Create.into()).await {
                Ok(_) => return Ok(()),
                Err(error @ (StoreError::AlreadyExists { .. } | StoreError::Precondition { .. })) => error,
                Err(error) if is_unsupported(&error) => {
                    overwrite().await?;
                    self.rejected.conditional_writes.store(true, Ordering::Relaxed);
                    return Ok(());
                }
                Err(error) => return Err(error),
            };
            // The library returns the same error for status 409 as for 412, although S3 has written nothing
            // after a 409. So the object is read back.
            match async { self.store.get(path).await?.bytes().await }.await {
                Ok(found) if found == bytes => return Ok(()),
                Ok(_) => return overwrite().await,
                Err(StoreError::NotFound { .. }) if attempts < CONFLICT_ATTEMPTS => {}
                Err(StoreError::NotFound { .. }) => {
                    let source = format!(
                        "the bucket repeatedly rejected the write as a conflict, although the object does \
                         not exist: {conflict}"
                    );
                    return Err(StoreError::Generic { store: "bucket", source: source.into() });
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Writes an object while it is being produced, in parts if it is large. It has `size` bytes, or fewer if
    /// the last piece is empty.
    pub(crate) async fn put_pieces(&self, name: &str, size: u64, mut pieces: Pieces) -> Result<(), Error> {
        self.require_writable().await?;
        if let Some(dir) = &self.dir {
            let pieces = std::iter::from_fn(move || pieces.blocking_recv());
            let pieces = pieces.map(|piece| piece.map_err(|error| error.to_string()));
            let written = put_file(dir.join(name), self.marker_file(), size, pieces).await;
            return self.require_marker().await.and(written);
        }
        let mut content = Content { name, size, pieces, rest: Bytes::new(), received: 0, is_closed: false };
        match &self.parts {
            Some(parts) if size > LARGEST_WHOLE => {
                let parts = self.checksummed().map_or(&**parts, |store| store);
                self.put_parts(parts, usize::try_from(part_bytes(size)).map_err(Error::local)?, content).await
            }
            _ => {
                // Requesting one byte more than `size` waits until the producer has finished or failed.
                let whole = content.next_part(usize::try_from(size + 1).map_err(Error::local)?).await?;
                self.put(name, whole.unwrap_or_default().into()).await
            }
        }
    }

    /// Uploads `content` in parts of `part` bytes. The upload's ID is stored first, so that a later leader
    /// can abort the upload if this leader dies.
    async fn put_parts(
        &self,
        store: &dyn MultipartStore,
        part: usize,
        content: Content<'_>,
    ) -> Result<(), Error> {
        let name = content.name;
        let path = self.path(name);
        let to_error = || Error::store("write", name);
        let id = store.create_multipart(&path).await.map_err(to_error())?;
        let id_object = format!("{UPLOADS}/{}", name.replace('/', "_"));
        let written = async {
            self.put(&id_object, id.clone().into_bytes()).await?;
            let path = &path;
            let id = &id;
            let uploads = stream::try_unfold((content, 0), |(mut content, number)| async move {
                let upload = |bytes: Bytes| async move {
                    let mut attempts = 0;
                    loop {
                        attempts += 1;
                        match store.put_part(path, id, number, bytes.clone().into()).await {
                            Err(StoreError::Generic { .. }) if attempts < PART_ATTEMPTS => {}
                            sent => return sent.map_err(to_error()),
                        }
                    }
                };
                let next = content.next_part(part).await?;
                Ok::<_, Error>(next.map(|bytes| (upload(bytes), (content, number + 1))))
            });
            let done = uploads.try_buffered(PARTS_IN_FLIGHT).try_collect().await?;
            store.complete_multipart(path, id, done).await.map(drop).map_err(to_error())
        };
        let written = written.await;
        if written.is_ok() || abort_upload(store, &path, &id).await {
            let _ = self.delete(&id_object).await;
        }
        written
    }

    /// Aborts the uploads whose writer has exited. In a directory, a file lock shows that. A bucket has no
    /// locks, so uploads are aborted there if they began before the time `before`, by the bucket's clock.
    pub(crate) async fn end_stale_uploads(&self, before: i64) -> Result<(), Error> {
        self.require_writable().await?;
        if let Some(dir) = self.dir.clone() {
            let removing = on_disk_thread(move || {
                folder::remove_unfinished(&dir, before).map_err(|error| format!("{}: {error}", dir.display()))
            });
            removing.await.map_err(Error::local)?.map_err(Error::Local)?;
        }
        let Some(parts) = &self.parts else { return Ok(()) };
        for id_object in self.list(UPLOADS).await?.into_iter().filter(|object| object.written < before) {
            let id = match self.get(&id_object.name).await {
                Ok(id) => String::from_utf8_lossy(&id).into_owned(),
                Err(error) if error.is_missing() => continue,
                Err(error) => return Err(error),
            };
            let name = id_object.name.rsplit('/').next().unwrap_or_default().replace('_', "/");
            if abort_upload(&**parts, &self.path(&name), &id).await {
                let _ = self.delete(&id_object.name).await;
            }
        }
        Ok(())
    }

    /// Reads an object.
    pub(crate) async fn get(&self, name: &str) -> Result<Bytes, Error> {
        let mut whole = BytesMut::new();
        self.read(name, async |piece| {
            whole.extend_from_slice(&piece);
            Ok(())
        })
        .await?;
        Ok(whole.freeze())
    }

    /// Reads an object piece by piece. A broken download is resumed for as long as each request makes
    /// progress, and the object stays the same.
    pub(crate) async fn read(
        &self,
        name: &str,
        mut take: impl AsyncFnMut(Bytes) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let path = self.path(name);
        let mut received = 0;
        // The size and the ETag in the first response. A resumed download must have the same ones.
        let mut first = None;
        let to_error = || Error::store("read", name);
        loop {
            let from = received;
            let range = (received > 0).then_some(GetRange::Offset(received));
            let found = self.store.get_opts(&path, GetOptions { range, ..GetOptions::default() }).await;
            if found.is_err() {
                // If the share is unmounted, report that instead of a missing object.
                self.require_marker().await?;
            }
            let found = found.map_err(to_error())?;
            let size = found.meta.size;
            let tag = found.meta.e_tag.clone();
            if *first.get_or_insert_with(|| (size, tag.clone())) != (size, tag) {
                let source = "the object was replaced during the download".into();
                return Err(to_error()(StoreError::Precondition { path: path.to_string(), source }));
            }
            let mut pieces = match found.payload {
                GetResultPayload::File(file, _) if from == 0 => file_pieces(file).boxed(),
                _ => found.into_stream(),
            };
            loop {
                match pieces.next().await {
                    None => return Ok(()),
                    Some(Ok(piece)) => {
                        received += piece.len() as u64;
                        take(piece).await?;
                    }
                    // This request has made progress, so resume with another one.
                    Some(Err(_)) if from < received && received < size => break,
                    Some(Err(error)) => return Err(to_error()(error)),
                }
            }
        }
    }

    /// The objects in a folder, in the order of their names.
    pub(crate) async fn list(&self, folder: &str) -> Result<Vec<Object>, Error> {
        self.list_after(folder, "").await
    }

    /// The objects in a folder whose names within it sort after `after`, in order.
    pub(crate) async fn list_after(&self, folder: &str, after: &str) -> Result<Vec<Object>, Error> {
        // The listing counts only if the share was there before and after it.
        self.require_marker().await?;
        let listed = self.list_unguarded(folder, after).await;
        self.require_marker().await.and(listed)
    }

    async fn list_unguarded(&self, folder: &str, after: &str) -> Result<Vec<Object>, Error> {
        if let Some(dir) = &self.dir {
            let dir = dir.join(folder);
            let after = after.to_owned();
            let found =
                match on_disk_thread(move || folder::entries(&dir, &after)).await.map_err(Error::local)? {
                    Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
                    found => found.map_err(file_error).map_err(Error::store("list", folder))?,
                };
            let files = found.into_iter().filter(|(_, file)| file.is_file());
            return Ok(files
                .map(|(name, file)| Object {
                    name: format!("{folder}/{name}"),
                    size: file.len(),
                    written: file.mtime(),
                })
                .collect());
        }
        let path = self.path(folder);
        let offset = self.path(&format!("{folder}/{after}"));
        let listing = match after {
            "" => self.store.list(Some(&path)),
            _ => self.store.list_with_offset(Some(&path), &offset),
        };
        let found: Vec<_> = match listing.try_collect().await {
            Err(StoreError::NotFound { .. }) => Vec::new(),
            found => found.map_err(Error::store("list", folder))?,
        };
        let skip = self.prefix.parts().count();
        let object = |meta: object_store::ObjectMeta| {
            let name: Vec<String> =
                meta.location.parts().skip(skip).map(|part| part.as_ref().to_owned()).collect();
            Object { name: name.join("/"), size: meta.size, written: meta.last_modified.timestamp() }
        };
        // Some servers ignore the offset.
        let mut found: Vec<Object> =
            found.into_iter().filter(|meta| meta.location >= offset).map(object).collect();
        found.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(found)
    }

    /// The folders in this one.
    pub(crate) async fn folders(&self) -> Result<Vec<String>, Error> {
        if let Some(dir) = &self.dir {
            let to_error = |error| Error::Local(format!("cannot read {}: {error}", dir.display()));
            let dir = dir.clone();
            let found = on_disk_thread(move || folder::entries(&dir, ""))
                .await
                .map_err(Error::local)?
                .map_err(to_error)?;
            return Ok(found.into_iter().filter(|(_, entry)| entry.is_dir()).map(|(name, _)| name).collect());
        }
        let found = match self.store.list_with_delimiter(Some(&self.prefix)).await {
            Err(StoreError::NotFound { .. }) => return Ok(Vec::new()),
            found => found.map_err(Error::store("list", self.prefix.as_ref()))?,
        };
        let name = |path: &Path| path.filename().map(str::to_owned);
        let mut names: BTreeSet<String> = found.common_prefixes.iter().filter_map(name).collect();
        if names.is_empty() {
            // Some stores do not return common prefixes.
            let objects = self.list("").await?;
            names = objects.iter().filter_map(|one| Some(one.name.split_once('/')?.0.to_owned())).collect();
        }
        Ok(names.into_iter().collect())
    }

    /// Removes an object. It is no error if it is gone.
    pub(crate) async fn delete(&self, name: &str) -> Result<(), Error> {
        self.delete_all(&[name.to_owned()]).await.1.map_or(Ok(()), Err)
    }

    /// Removes objects, in bulk if the bucket supports that. Returns the names of the removed ones, and the
    /// first error.
    pub(crate) async fn delete_all(&self, names: &[String]) -> (Vec<String>, Option<Error>) {
        if let Err(refusal) = self.require_writable().await {
            return (Vec::new(), Some(refusal));
        }
        let paths: Vec<Path> = names.iter().map(|name| self.path(name)).collect();
        let single = self.single_deletes.as_deref();
        let (mut removed, mut refused) = match (single, &self.dir) {
            (_, Some(dir)) => delete_files(dir.clone(), paths.clone()).await,
            (Some(single), _) if self.rejected.bulk_deletes.load(Ordering::Relaxed) => {
                delete_singly(single, paths.clone()).await
            }
            _ => delete_paths(&*self.store, paths.clone()).await,
        };
        if let Some(single) = single
            && refused.as_ref().is_some_and(is_unsupported)
        {
            (removed, refused) = delete_singly(single, paths).await;
            self.rejected.bulk_deletes.store(refused.is_none(), Ordering::Relaxed);
        }
        let removed = names.iter().filter(|name| removed.contains(&self.path(name))).cloned().collect();
        let what = match names {
            [one] => one.clone(),
            all => format!("some of {} objects", all.len()),
        };
        (removed, refused.map(Error::store("delete", &what)))
    }
}

fn join(prefix: &Path, name: &str) -> Path {
    let parts = name.split('/').filter(|part| !part.is_empty()).map(Into::into);
    prefix.parts().chain(parts).collect()
}

/// Returns the removed paths, and the first error.
async fn delete_paths(store: &dyn ObjectStore, paths: Vec<Path>) -> (BTreeSet<Path>, Option<StoreError>) {
    let mut results = store.delete_stream(stream::iter(paths).map(Ok).boxed());
    let mut removed = BTreeSet::new();
    let mut refused = None;
    while let Some(result) = results.next().await {
        match result {
            Ok(path) => drop(removed.insert(path)),
            Err(StoreError::NotFound { .. }) => {}
            Err(error) => drop(refused.get_or_insert(error)),
        }
    }
    // The library's error lists all paths of a refused request, up to a thousand. Only the first path is
    // kept.
    if let Some(StoreError::PermissionDenied { path, .. } | StoreError::Unauthenticated { path, .. }) =
        &mut refused
    {
        path.truncate(path.find(',').unwrap_or(path.len()));
    }
    (removed, refused)
}

/// Removes files below `dir`, and returns the same as [`delete_paths`]. The library's own deletion is not
/// used at first, because it is not paced.
async fn delete_files(dir: PathBuf, paths: Vec<Path>) -> (BTreeSet<Path>, Option<StoreError>) {
    let deleting = on_disk_thread(move || {
        let files = LocalFileSystem::new();
        let disk = Disk::at(&dir);
        let is_removed = |path: &Path| {
            files.path_to_filesystem(path).is_ok_and(|file| folder::remove(&dir, &disk, &file).is_ok())
        };
        paths.into_iter().partition::<Vec<_>, _>(is_removed)
    });
    let (gone, left) = match deleting.await {
        Ok(paths) => paths,
        Err(error) => return (BTreeSet::new(), Some(error.into())),
    };
    // The files that could not be removed are passed to the library, whose error gives the reason.
    let (removed, refused) = delete_paths(&LocalFileSystem::new(), left).await;
    (removed.into_iter().chain(gone).collect(), refused)
}

/// Removes objects with one request each, and returns the same as [`delete_paths`].
async fn delete_singly(single: &SingleDeletes, paths: Vec<Path>) -> (BTreeSet<Path>, Option<StoreError>) {
    let blobs = match single {
        SingleDeletes::Store(store) => return delete_paths(&**store, paths).await,
        SingleDeletes::Blobs(blobs) => blobs,
    };
    let mut removed = BTreeSet::new();
    let mut refused = None;
    for some in paths.chunks(10) {
        let results = futures_util::future::join_all(some.iter().map(|path| blobs.delete(path))).await;
        for (path, result) in some.iter().zip(results) {
            match result {
                Ok(()) => drop(removed.insert(path.clone())),
                Err(error) => drop(refused.get_or_insert(error)),
            }
        }
    }
    (removed, refused)
}

/// Adds the usual cause of EROFS: under systemd, a service sees most directories as read-only.
fn folder_error(message: String) -> Error {
    Error::Local(match message.contains("Read-only file system") {
        true => format!(
            "{message}; under systemd, run `systemctl edit cairn` and add the backup directory to \
             ReadWritePaths= (for a network share, add the parent directory of its mount point)"
        ),
        false => message,
    })
}

/// Writes a file, on a thread that may wait for the disk.
async fn put_file(
    path: PathBuf,
    marker: Option<PathBuf>,
    size: u64,
    pieces: impl IntoIterator<Item = Result<Bytes, String>> + Send + 'static,
) -> Result<(), Error> {
    on_disk_thread(move || folder::write(&path, marker.as_deref(), size, pieces))
        .await
        .map_err(Error::local)?
        .map_err(folder_error)
}

/// Reads a file in paced steps. The library's own reader is not paced, and changes threads for every 8 KiB.
fn file_pieces(file: File) -> impl Stream<Item = Result<Bytes, StoreError>> {
    let steps = stream::try_unfold((Disk::of(&file), file), |(disk, file)| async {
        // The disk and the file move to the thread, and are returned for the next step.
        let (step, open) = on_disk_thread(move || (folder::read_step(&file, &disk), (disk, file))).await?;
        step.map(|step| (!step.is_empty()).then_some((step, open)))
    });
    steps.map_err(file_error)
}

fn file_error(error: std::io::Error) -> StoreError {
    StoreError::Generic { store: "folder", source: error.into() }
}

/// Runs `work` on a thread that may wait for the disk, at the pace of the calling thread.
fn on_disk_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let pace = Pace::current();
    tokio::task::spawn_blocking(move || {
        let _paced = pace.enter();
        work()
    })
}

/// Aborts a multipart upload. Returns false if the store may still have the upload, so that its ID must be
/// kept for a retry.
async fn abort_upload(store: &dyn MultipartStore, path: &Path, id: &str) -> bool {
    matches!(store.abort_multipart(path, &id.to_owned()).await, Ok(()) | Err(StoreError::NotFound { .. }))
}

/// An object in a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Object {
    /// The object's name, relative to the [`Objects`] that has listed it.
    pub(crate) name: String,
    pub(crate) size: u64,
    /// When the object was last written, in seconds since 1970.
    pub(crate) written: i64,
}

/// The content of an object that is being produced.
struct Content<'a> {
    name: &'a str,
    size: u64,
    pieces: Pieces,
    /// What is left of the last piece.
    rest: Bytes,
    received: u64,
    /// True if the last piece was empty, which allows an end before `size`.
    is_closed: bool,
}

impl Content<'_> {
    /// The next `length` bytes, fewer at the end, and none after it. Pieces are regrouped in this way because
    /// some servers require parts of equal size.
    async fn next_part(&mut self, length: usize) -> Result<Option<Bytes>, Error> {
        let mut part = BytesMut::with_capacity(length);
        while part.len() < length {
            if self.rest.is_empty() {
                let piece = self.pieces.recv().await.transpose()?;
                self.received += piece.as_ref().map_or(0, |piece| piece.len() as u64);
                let Content { name, size, received, .. } = *self;
                // A producer that stops early must not leave a truncated object.
                if received > size || piece.is_none() && received < size && !self.is_closed {
                    return Err(Error::Local(format!(
                        "cannot write backup file {name}: expected {size} bytes of data, but got {received}"
                    )));
                }
                let Some(piece) = piece else { break };
                (self.is_closed, self.rest) = (piece.is_empty(), piece);
            }
            part.extend_from_slice(&self.rest.split_to(self.rest.len().min(length - part.len())));
        }
        Ok((!part.is_empty()).then(|| part.freeze()))
    }
}

/// The size of the parts in which an object of `size` bytes is uploaded.
fn part_bytes(size: u64) -> u64 {
    SMALLEST_PART.max(size.div_ceil(MOST_PARTS).next_multiple_of(1 << 20))
}
