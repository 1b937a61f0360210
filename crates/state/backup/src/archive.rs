//! Reads and writes the objects of one cluster, and checks what it reads against the manifest.

use std::pin::pin;

use backend::pace;
use bolt::digest::Digest;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use raft::{Entry, SnapshotMeta};
use time_index::{Moment, periods};

use crate::catalog::{RECHECK, damage_note};
use crate::checksum::Checksum;
use crate::codec::{Decoder, Encoder, Sink};
use crate::encryption::Keys;
use crate::error::Error;
use crate::increment::{Increment, Outline};
use crate::location::Guard;
use crate::manifest::{
    FULLS, Full, IncrementName, Listed, MANIFESTS, MEMBERS, Manifest, Owner, PUBLISHED, Part, Stored,
    cluster_folder, hex,
};
use crate::objects::{Objects, Pieces};

/// The size of the pieces of an upload. In a multipart upload to a bucket, the size of each upload part is a
/// multiple of this size.
const PIECE: usize = 128 << 10;

/// The most increments that are downloaded at the same time.
const INCREMENTS_IN_FLIGHT: usize = 8;

/// The backups of one cluster.
#[derive(Clone, Debug)]
pub struct Archive {
    /// The cluster's id.
    pub cluster: u64,
    /// The folder at the backup URL, which has a subfolder for each cluster.
    pub(crate) root: Objects,
    /// This cluster's subfolder.
    pub(crate) objects: Objects,
    pub(crate) keys: Keys,
    /// Whether new objects are compressed.
    zstd: bool,
}

/// A full backup whose bytes are still being produced.
pub struct PendingFull {
    /// The state that the backup contains: its last entry, its revision and its time.
    pub moment: Moment,
    /// The index and the term of the last entry, and the Raft configuration at that entry.
    pub meta: SnapshotMeta,
    /// The size of the snapshot in bytes, including the SHA-256 at its end.
    pub size: u64,
    /// The snapshot's bytes, as they are produced.
    pub pieces: Pieces,
}

impl Archive {
    /// The backups of a cluster below a folder, whether there are any or not.
    pub fn of(root: &Objects, cluster: u64, keys: Keys) -> Archive {
        Archive {
            cluster,
            root: root.clone(),
            objects: root.folder(&cluster_folder(cluster)),
            keys,
            zstd: false,
        }
    }

    /// Sets whether new objects are compressed with zstd.
    #[must_use]
    pub fn compressed(self, zstd: bool) -> Archive {
        Archive { zstd, ..self }
    }

    /// Returns a handle whose accesses `guard` checks against the cluster's record, or an unchecked handle
    /// for `None`.
    pub(crate) fn guarded(&self, guard: Option<Guard>) -> Archive {
        Archive {
            root: self.root.guarded(guard.clone()),
            objects: self.objects.guarded(guard),
            ..self.clone()
        }
    }

    /// The clusters that have backups below a folder.
    ///
    /// # Errors
    /// The bucket cannot be listed.
    pub async fn all(root: &Objects, keys: &Keys) -> Result<Vec<Archive>, Error> {
        let folders = root.folders().await?;
        // A cluster's folder is named by its ID, in 16 hexadecimal digits.
        let ids = folders.iter().filter(|name| name.len() == 16);
        let mut found = Vec::new();
        for cluster in ids.filter_map(|name| u64::from_str_radix(name, 16).ok()) {
            let archive = Archive::of(root, cluster, keys.clone());
            // Members register in the folder before the first backup, so a folder with only registrations has
            // no backups.
            if archive.objects.folders().await?.iter().any(|name| name != MEMBERS) {
                found.push(archive);
            }
        }
        if found.is_empty() && folders.iter().any(|name| name == MANIFESTS) {
            let why = "the URL points to the subdirectory of one cluster; use its parent, which is the \
                       server's --backup-url";
            return Err(Error::Settings(why.to_owned()));
        }
        Ok(found)
    }

    /// The clusters that have backups at the same URL.
    pub(crate) async fn all_at_url(&self) -> Result<Vec<Archive>, Error> {
        Archive::all(&self.root, &self.keys).await
    }

    /// The other clusters at the same URL, if this process may list them.
    pub(crate) async fn neighbours(&self) -> Vec<Archive> {
        let all = self.all_at_url().await.unwrap_or_default();
        all.into_iter().filter(|other| other.cluster != self.cluster).collect()
    }

    pub(crate) async fn read_manifest(&self, name: &str) -> Result<Manifest, Error> {
        let manifest = Manifest::decode(name, &self.objects.get(name).await?)?;
        if manifest.cluster != cluster_folder(self.cluster) {
            return Err(Error::damaged(
                name,
                format!("the manifest belongs to another cluster, {}", manifest.cluster),
            ));
        }
        Ok(manifest)
    }

    /// Writes a manifest, and then the marker which shows that it was written.
    pub(crate) async fn write_manifest(&self, file: &str, bytes: Vec<u8>) -> Result<(), Error> {
        self.objects.put(&format!("{MANIFESTS}/{file}"), bytes).await?;
        self.objects.put(&format!("{PUBLISHED}/{file}"), Vec::new()).await
    }

    /// Uploads a full backup while it is being produced. `unique` is a random number that distinguishes its
    /// name from those of other writers.
    pub(crate) async fn write_full(&self, full: PendingFull, unique: u64) -> Result<Full, Error> {
        let PendingFull { moment: Moment { time, index, revision }, meta, size, mut pieces } = full;
        let term = meta.term.0;
        let conf_state = hex(&meta.conf_state.encode());
        let stamp = chrono::DateTime::from_timestamp(time, 0).unwrap_or_default().format("%Y%m%dT%H%M%SZ");
        let name = format!("{FULLS}/{index:020}-{term:010}-{stamp}-{unique:016x}.db");
        let pieces = stream::poll_fn(move |context| pieces.poll_recv(context));
        // Only full backups are paced. Increments have to keep up with the clients' writes.
        let pieces = pieces.inspect_ok(|piece| pace::worked(piece.len()));
        let (sha256, stored) = self.write(&name, size, pieces).await?;
        // The fingerprint of the log. The caller fills it in after the upload.
        let entry = String::new();
        let stored = Some(stored);
        Ok(Full {
            name,
            size,
            sha256,
            index,
            term,
            conf_state,
            revision,
            time,
            entry,
            stored,
            is_extra: false,
        })
    }

    /// Uploads an increment while its entries are being read. `unique` is a random number that distinguishes
    /// its name from those of other writers.
    pub(crate) async fn write_increment(
        &self,
        outline: Outline,
        entries: impl Stream<Item = Result<Vec<Entry>, Error>>,
        owner: Owner,
        unique: u64,
    ) -> Result<Part, Error> {
        // The outline has all that is known of the increment before its entries are read. `after` is the
        // index before the first entry, and `entry` is the fingerprint at the last entry.
        let Outline { before: (after, term_before), end, term, entry, size, moments, spans } = outline;
        let Moment { time, index: last, revision } = end;
        let first = after + 1;
        let name = IncrementName { first, last, term, owner }.encode(unique);
        // The first and the last second that the spans cover.
        let times = spans.iter().map(|span| span.from).min().zip(spans.iter().map(|span| span.until).max());
        let periods = periods(spans.iter().copied());
        let head = Increment::encode_head(self.cluster, term_before);
        // The fields that are encoded after the entries. This is not the tail of a stopping member.
        let tail = Increment::encode_tail(moments, spans);
        let size = size + (head.len() + tail.len()) as u64;
        let entries = entries.map_ok(Increment::encode_entries);
        let pieces = stream::iter([Ok(head)]).chain(entries).chain(stream::iter([Ok(tail)]));
        let (sha256, stored) = self.write(&name, size, pieces).await?;
        let stored = Some(stored);
        Ok(Part { name, size, sha256, first, last, term, revision, time, entry, stored, times, periods })
    }

    /// Encodes and uploads `size` bytes, a few pieces at a time. Returns their SHA-256, and how they are
    /// stored.
    async fn write(
        &self,
        name: &str,
        size: u64,
        pieces: impl Stream<Item = Result<Bytes, Error>>,
    ) -> Result<(String, Stored), Error> {
        let mut encoder = Encoder::new(self.keys.first(), self.zstd)?;
        // An upper bound of the object's size after compression and encryption.
        let bound = encoder.bound(size);
        let (send, receive) = tokio::sync::mpsc::channel(4);
        let encoding = async move {
            let mut pieces = pin!(pieces);
            let mut hash = Digest::default();
            let mut found = 0;
            // A send to the channel fails only if the upload has failed. The result is then `Ok(None)`, and
            // the upload's own error gives the cause.
            let encoded = async {
                while let Some(piece) = pieces.try_next().await? {
                    hash.update(&piece);
                    found += piece.len() as u64;
                    encoder.add(&piece)?;
                    while let Some(piece) = encoder.take(PIECE) {
                        if send.send(Ok(piece)).await.is_err() {
                            return Ok(None);
                        }
                    }
                }
                if found != size {
                    return Err(Error::Local(format!(
                        "cannot write backup file {name}: expected {size} bytes of data, but got {found}"
                    )));
                }
                let (rest, stored) = encoder.end()?;
                // An empty piece marks the end.
                for piece in rest.chunks(PIECE).chain([&[][..]]) {
                    let _ = send.send(Ok(Bytes::copy_from_slice(piece))).await;
                }
                Ok(Some((hex(&hash.finish()), stored)))
            };
            let encoded = encoded.await;
            if let Err(error) = &encoded {
                let _ = send.send(Err(Error::local(error))).await;
            }
            encoded
        };
        let (encoded, written) = tokio::join!(encoding, self.objects.put_pieces(name, bound, receive));
        let encoded = encoded?;
        written?;
        encoded.ok_or_else(|| Error::local("the upload of a backup file stopped before all data was sent"))
    }

    /// Reads increments in order. As many as fit into `bytes` are downloaded together, so that they share a
    /// round trip.
    pub(crate) fn read_increments<'a>(
        &'a self,
        mut parts: &'a [Part],
        bytes: u64,
    ) -> impl Stream<Item = Result<Increment, Error>> + 'a {
        let batches = std::iter::from_fn(move || {
            // The increments that fit into `bytes` together. A batch has at least one.
            let fitting = parts
                .iter()
                .take(INCREMENTS_IN_FLIGHT)
                .scan(bytes, |left, part| left.checked_sub(part.size).map(|rest| *left = rest));
            let batch;
            (batch, parts) = parts.split_at_checked(fitting.count().max(1))?;
            Some(futures_util::future::join_all(batch.iter().map(|part| self.read_increment(part))))
        });
        stream::iter(batches).buffered(1).flat_map(stream::iter)
    }

    pub(crate) async fn read_increment(&self, part: &Part) -> Result<Increment, Error> {
        let mut bytes = Vec::new();
        bytes.try_reserve_exact(usize::try_from(part.size).map_err(Error::local)?).map_err(Error::local)?;
        let collect = |piece: Bytes| {
            bytes.extend_from_slice(&piece);
            Ok(())
        };
        self.read((&part.name, part.stored.as_ref()), (part.size, &part.sha256), collect).await?;
        let increment = Increment::decode(bytes.into()).map_err(|why| Error::damaged(&part.name, why))?;
        let range = increment.range();
        if increment.cluster_id != self.cluster || (range.0.0, range.1.0) != (part.first, part.last) {
            return Err(Error::damaged(
                &part.name,
                "the file contains other Raft entries than its manifest lists",
            ));
        }
        Ok(increment)
    }

    /// Reads a full backup piece by piece. The pieces are valid only if this returns without an error.
    pub(crate) async fn read_full(&self, full: &Full, sink: impl Sink) -> Result<(), Error> {
        self.read((&full.name, full.stored.as_ref()), (full.size, &full.sha256), sink).await
    }

    /// Reads a full backup, and verifies its checksum. If the backup is encrypted and the manifest has no
    /// checksum of the encrypted bytes, the check needs the key, and is skipped without it.
    pub(crate) async fn check_full(&self, full: &Full) -> Result<(), Error> {
        let Some(expected) = full.stored.as_ref().and_then(|stored| stored.sha256.as_ref()) else {
            return match self.read_full(full, |_: Bytes| Ok(())).await {
                Err(Error::Key(_)) => Ok(()),
                checked => checked,
            };
        };
        let mut hash = Digest::default();
        let add = async |piece: Bytes| {
            hash.update(&piece);
            pace::worked(piece.len());
            Ok(())
        };
        self.objects.read(&full.name, add).await?;
        if hex(&hash.finish()) != *expected {
            return Err(Error::damaged(
                &full.name,
                "the file's contents do not match the checksum in its manifest",
            ));
        }
        Ok(())
    }

    /// Writes a note that an object is damaged, since a listing cannot show that. A failure is ignored,
    /// because the caller may have no permission to write.
    pub(crate) async fn note_damage(&self, name: &str) {
        let _ = self.objects.put(&format!("{PUBLISHED}/{}", damage_note(name)), Vec::new()).await;
        self.request_recheck(&damage_note(name)).await;
    }

    /// Writes a note that makes a running leader read the folder now. Returns false if the write fails. The
    /// leader then reads the folder at its next periodic check.
    pub(crate) async fn request_recheck(&self, cause: &str) -> bool {
        self.objects.put(&format!("{PUBLISHED}/{RECHECK}{cause}"), Vec::new()).await.is_ok()
    }

    /// Downloads and decodes an object into `sink`, and verifies its size and checksum.
    async fn read(
        &self,
        object: Listed<'_>,
        (size, sha256): (u64, &str),
        mut sink: impl Sink,
    ) -> Result<(), Error> {
        let (name, stored) = object;
        let mut decoder = Decoder::new(name, stored, &self.keys)?;
        let mut hash = Checksum::new(size, name.starts_with(FULLS))?;
        let mut found = 0;
        let mut checking = |piece: Bytes| {
            hash.add(&piece);
            found += piece.len() as u64;
            if found > size {
                return Err(Error::damaged(
                    name,
                    format!("the file is larger than the {size} bytes that its manifest lists"),
                ));
            }
            sink(piece)
        };
        self.objects.read(name, async |piece: Bytes| decoder.add(piece, &mut checking)).await?;
        decoder.end(&mut checking)?;
        if found != size || hash.finish().is_none_or(|hash| hex(&hash) != sha256) {
            return Err(Error::damaged(
                name,
                format!("the file's {found} bytes do not match the checksum in its manifest"),
            ));
        }
        Ok(())
    }
}
