//! An object store in memory for tests. It can delay or lose requests and responses, refuse writes, and
//! simulate that the network file system with the objects, the *share*, is unmounted.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use apply::backups::Volume;
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryFutureExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;

use crate::{Objects, Place};

/// A hook that is called for each request and each response. It may wait, and returns true if the message is
/// lost.
type LossHook = Box<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;

/// One client of the simulated store, with its own faults.
pub struct FailingStore {
    share: Arc<Share>,
    is_lost: LossHook,
    /// Whether this client may not delete.
    pub refuses_deletes: AtomicBool,
    /// The total size of all objects above which this client's writes fail; 0 for no limit.
    pub capacity: AtomicU64,
    /// How much longer than other requests a listing lasts for this client, on tokio's clock.
    #[cfg(test)]
    pub(crate) listing_delay: Mutex<std::time::Duration>,
    /// The counts of this client's requests.
    pub usage: Arc<Mutex<Usage>>,
}

/// What the path of a simulated directory leads to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mounted {
    /// The share.
    #[default]
    Share,
    /// The share, which refuses all changes.
    ReadOnlyShare,
    /// The bare mount point, which is writable.
    MountPoint,
    /// Nothing, because the directory was moved away. A write creates it again.
    Nothing,
}

/// The objects that all clients of a store see.
#[derive(Default)]
struct Share {
    /// The name that distinguishes this store's URL from those of other stores.
    name: Mutex<String>,
    mounted: Mutex<Mounted>,
    /// How many times another file system has replaced the share.
    replacements: AtomicU64,
    objects: Mutex<InMemory>,
    /// The objects that were written to the mount point while the share was unmounted.
    strays: InMemory,
}

impl Share {
    /// The objects that clients find at the path now.
    fn visible(&self) -> InMemory {
        match *self.mounted.lock() {
            Mounted::Share | Mounted::ReadOnlyShare => self.objects.lock().clone(),
            Mounted::MountPoint | Mounted::Nothing => self.strays.clone(),
        }
    }

    /// What the path leads to: a file system with its mount point, or nothing.
    fn place(&self) -> Place {
        let on = |mount_point: &str| {
            let id = format!("{mount_point} {}", self.replacements.load(Ordering::Relaxed));
            Some(Volume { mount_point: mount_point.to_owned(), id })
        };
        match *self.mounted.lock() {
            Mounted::Share | Mounted::ReadOnlyShare => Place::Directory(on("/share")),
            Mounted::MountPoint => Place::Directory(on("/")),
            Mounted::Nothing => Place::Missing(on("/share")),
        }
    }

    fn is_read_only(&self) -> bool {
        *self.mounted.lock() == Mounted::ReadOnlyShare
    }
}

/// The quantities that a bucket's provider charges for.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// All requests. A listing counts as one request per thousand names.
    pub requests: usize,
    /// The requests that were uploads.
    pub writes: usize,
    /// The bytes of all uploads.
    pub bytes: usize,
    /// The names that were listed.
    pub names: usize,
}

impl FailingStore {
    /// Creates an empty store. `is_lost` is called for each request and each response, and returns true to
    /// lose it.
    pub fn new<Waits>(is_lost: impl Fn() -> Waits + Send + Sync + 'static) -> FailingStore
    where
        Waits: Future<Output = bool> + Send + 'static,
    {
        let refuses_deletes = AtomicBool::new(false);
        FailingStore {
            share: Arc::default(),
            is_lost: Box::new(move || Box::pin(is_lost())),
            refuses_deletes,
            capacity: AtomicU64::new(0),
            #[cfg(test)]
            listing_delay: Mutex::default(),
            usage: Arc::default(),
        }
    }

    /// Returns another client of the same objects, with its own `is_lost` hook.
    #[must_use]
    pub fn client<Waits>(&self, is_lost: impl Fn() -> Waits + Send + Sync + 'static) -> FailingStore
    where
        Waits: Future<Output = bool> + Send + 'static,
    {
        FailingStore { share: Arc::clone(&self.share), ..FailingStore::new(is_lost) }
    }

    /// This client's view of the store as a directory, instead of a bucket.
    pub fn directory(self: &Arc<Self>) -> Objects {
        let share = Arc::clone(&self.share);
        Objects::of(Arc::clone(self) as _).as_directory(move || share.place())
    }

    /// Changes what all clients find at the path of the directory.
    pub fn mount(&self, mounted: Mounted) {
        *self.share.mounted.lock() = mounted;
    }

    /// Gives the store a URL of its own.
    pub fn rename(&self, name: &str) {
        name.clone_into(&mut self.share.name.lock());
    }

    /// Removes all objects of the share.
    pub fn empty(&self) {
        *self.share.objects.lock() = InMemory::new();
    }

    /// Mounts an empty file system in place of the share.
    pub fn replace_share(&self) {
        self.empty();
        self.share.replacements.fetch_add(1, Ordering::Relaxed);
    }

    /// The names of the objects that were written while the share was away.
    pub async fn strays(&self) -> Vec<String> {
        let objects: Vec<_> = self.share.strays.list(None).collect().await;
        objects.iter().flatten().map(|object| object.location.to_string()).collect()
    }

    /// The bytes of all objects.
    pub async fn used(&self) -> u64 {
        let objects: Vec<_> = self.share.visible().list(None).collect().await;
        objects.iter().flatten().map(|object| object.size).sum()
    }

    /// Sends one request or response through the hook. Fails if the message is lost.
    fn pass(&self) -> impl Future<Output = Result<()>> + Send + 'static {
        let is_lost = (self.is_lost)();
        async move {
            if is_lost.await {
                return Err(Error::Generic { store: "failing", source: "the store is away".into() });
            }
            Ok(())
        }
    }
}

impl fmt::Debug for FailingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for FailingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "failing{}", self.share.name.lock())
    }
}

#[async_trait]
impl ObjectStore for FailingStore {
    async fn put_opts(&self, to: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.usage.lock().requests += 1;
        self.usage.lock().writes += 1;
        self.usage.lock().bytes += payload.content_length();
        self.pass().await?;
        if self.share.is_read_only() {
            return Err(Error::Generic { store: "failing", source: "the store is read-only".into() });
        }
        let capacity = self.capacity.load(Ordering::Relaxed);
        if capacity > 0 && self.used().await + payload.content_length() as u64 > capacity {
            return Err(Error::Generic { store: "failing", source: "the store is full".into() });
        }
        let done = self.share.visible().put_opts(to, payload, options).await;
        self.pass().await?;
        done
    }

    async fn put_multipart_opts(
        &self,
        to: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.pass().await?;
        self.share.visible().put_multipart_opts(to, options).await
    }

    async fn get_opts(&self, from: &Path, options: GetOptions) -> Result<GetResult> {
        self.usage.lock().requests += 1;
        self.pass().await?;
        self.share.visible().get_opts(from, options).await
    }

    async fn get_ranges(&self, from: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        self.pass().await?;
        self.share.visible().get_ranges(from, ranges).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        self.usage.lock().requests += 1;
        if self.refuses_deletes.load(Ordering::Relaxed) || self.share.is_read_only() {
            let refusal = || Error::Generic { store: "failing", source: "deleting is not allowed".into() };
            return paths.map(move |_| Err(refusal())).boxed();
        }
        let request = self.pass();
        let deleted = self.share.visible().delete_stream(paths);
        request.map_ok(|()| deleted).try_flatten_stream().boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.list_with_offset(prefix, &Path::default())
    }

    /// If the response is lost, the first half of the listing arrives before the error.
    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        let request = self.pass();
        let listed = self.share.visible().list_with_offset(prefix, offset);
        let response = self.pass();
        let usage = Arc::clone(&self.usage);
        #[cfg(test)]
        let delay = *self.listing_delay.lock();
        let listing = async move {
            request.await?;
            #[cfg(test)]
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            let mut found: Vec<Result<ObjectMeta>> = listed.collect().await;
            usage.lock().requests += 1 + found.len() / 1_000;
            usage.lock().names += found.len();
            if let Err(error) = response.await {
                found.truncate(found.len() / 2);
                found.push(Err(error));
            }
            Ok(stream::iter(found))
        };
        listing.try_flatten_stream().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.pass().await?;
        self.share.visible().list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.pass().await?;
        self.share.visible().copy_opts(from, to, options).await
    }
}
