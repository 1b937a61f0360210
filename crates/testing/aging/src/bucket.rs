//! A bucket in memory that dates its objects by the simulated time, and counts requests as S3 does.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};

use backup::{Archive, Keys, Objects};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;

/// The names in one request that lists or deletes.
const PAGE: usize = 1_000;

#[derive(Clone, Debug, Default)]
pub(crate) struct Counts {
    pub requests: u64,
    pub writes: u64,
    pub uploaded: u64,
    pub increments: u64,
    pub most_objects: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Bucket {
    time: Arc<AtomicI64>,
    objects: Mutex<BTreeMap<Path, (ObjectMeta, Bytes)>>,
    pub counts: Mutex<Counts>,
    pub is_down: AtomicBool,
}

impl Bucket {
    pub(crate) fn new(time: Arc<AtomicI64>) -> Bucket {
        Bucket { time, ..Bucket::default() }
    }

    pub(crate) fn archive(self: &Arc<Self>) -> Archive {
        Archive::of(&Objects::of(self.clone()), 1, Keys::default())
    }

    fn request(&self, names: usize) -> Result<()> {
        self.counts.lock().requests += names.div_ceil(PAGE) as u64;
        match self.is_down.load(Relaxed) {
            true => Err(Error::Generic { store: "simulated", source: "the bucket is down".into() }),
            false => Ok(()),
        }
    }
}

impl std::fmt::Display for Bucket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("simulated")
    }
}

fn respond<T: Send + 'static>(result: Result<Vec<T>>) -> BoxStream<'static, Result<T>> {
    stream::iter([result]).map_ok(|items| stream::iter(items).map(Ok)).try_flatten().boxed()
}

#[async_trait::async_trait]
impl ObjectStore for Bucket {
    async fn put_opts(&self, to: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.request(1)?;
        let mut objects = self.objects.lock();
        let mut counts = self.counts.lock();
        if options.mode == PutMode::Create && objects.contains_key(to) {
            return Err(Error::AlreadyExists { path: to.to_string(), source: "it exists".into() });
        }
        let size = payload.content_length() as u64;
        counts.writes += 1;
        counts.uploaded += size;
        counts.increments += u64::from(to.extension() == Some("log"));
        let last_modified = chrono::DateTime::from_timestamp(self.time.load(Relaxed), 0).unwrap();
        let meta = ObjectMeta { location: to.clone(), last_modified, size, e_tag: None, version: None };
        objects.insert(to.clone(), (meta, payload.into()));
        counts.most_objects = counts.most_objects.max(objects.len() as u64);
        Ok(PutResult { e_tag: None, version: None, extensions: Default::default() })
    }

    async fn get_opts(&self, from: &Path, options: GetOptions) -> Result<GetResult> {
        self.request(1)?;
        let missing = || Error::NotFound { path: from.to_string(), source: "no such object".into() };
        let (meta, bytes) = self.objects.lock().get(from).cloned().ok_or_else(missing)?;
        let range = options.range.map_or(0..meta.size, |range| range.as_range(meta.size).unwrap());
        let payload = GetResultPayload::Stream(respond(Ok(vec![
            bytes.slice(range.start as usize..range.end as usize),
        ])));
        Ok(GetResult { payload, meta, range, attributes: Default::default(), extensions: Default::default() })
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let paths: Vec<Path> = paths.try_collect().now_or_never().unwrap().unwrap();
        respond(self.request(paths.len()).map(|()| {
            paths.iter().for_each(|path| drop(self.objects.lock().remove(path)));
            paths
        }))
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.list_with_offset(prefix, prefix.unwrap())
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        let objects = self.objects.lock();
        let later = objects.range((Bound::Excluded(offset), Bound::Unbounded));
        let within = later.take_while(|(path, _)| path.prefix_matches(prefix.unwrap()));
        let found: Vec<_> = within.map(|(_, (meta, _))| meta.clone()).collect();
        respond(self.request(found.len().max(1)).map(|()| found))
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        unreachable!("`Objects::of` uploads each object whole")
    }

    async fn list_with_delimiter(&self, _: Option<&Path>) -> Result<ListResult> {
        unreachable!("only commands list the clusters")
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        unreachable!("backups are never copied")
    }
}
