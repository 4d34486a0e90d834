//! Transfers backups to and from an S3-compatible object store.

use std::{
    fs,
    io::{Read as _, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, anyhow};
use async_trait::async_trait;
use futures_util::TryStreamExt as _;
use heliograph_egress::{Dependency, EgressClient, EgressPolicy, RequestError, RequestLimits};
use http_body_util::{BodyExt as _, Full};
use indicatif::{HumanBytes, ProgressBar};
use object_store::{
    ClientOptions, ObjectMeta, ObjectStore, ObjectStoreExt as _, RetryConfig,
    aws::AmazonS3Builder,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    },
    path::Path as Key,
};

use super::directory::{KEYS_FILE, MANIFEST_FILE, OWNER_FILE, cannot_write};
use crate::{
    cli::console,
    data_dir,
    exit::{ExitError, ExitReason, OrExit as _, exit_error},
    fs_util,
};

/// The prefix of an S3 URL.
const SCHEME: &str = "s3://";
/// Number of bytes to download per range request.
const DOWNLOAD_CHUNK_BYTES: u64 = 8 * 1024 * 1024;
/// Size of each part of a multipart upload. S3 allows 10,000 parts, so a file can have 100 GB.
const UPLOAD_PART_BYTES: usize = 10 * 1024 * 1024;
/// The timeout and the maximum response size of one S3 request.
///
/// The timeout is long enough to transfer one part of a file over a slow link. It is a third of the
/// total time allowed for retries. The largest expected response is one part of a file, or a
/// listing of 1,000 object names.
const REQUEST_LIMITS: RequestLimits =
    RequestLimits { timeout: Duration::from_secs(60), max_body_bytes: 16 * 1024 * 1024 };

/// A location in an S3 bucket that is used like a directory: all objects whose keys have a common
/// prefix.
#[derive(Clone, derive_more::Display)]
#[display("{url}")]
pub(super) struct S3Location {
    store: Arc<dyn ObjectStore>,
    /// The `s3://` URL of this location, which is shown in output and error messages.
    url: String,
    prefix: Key,
}

fn map_store_error<T>(url: &str, result: object_store::Result<T>) -> Result<T, ExitError> {
    // Keep only the text of the `object_store` error. That text already includes the error's
    // causes, which would otherwise be printed twice.
    let result = result.map_err(|error| anyhow!("{url}: {error}"));
    result.or_exit(ExitReason::Remote)
}

/// Checks that `url` can be listed, without retries. Returns `None` for a local path.
pub(crate) async fn check_s3_location(url: &Path) -> Option<Result<(), ExitError>> {
    let retries = RetryConfig { max_retries: 0, ..RetryConfig::default() };
    let location = S3Location::with_retries(url, retries).transpose()?;
    Some(async { location?.list_children().await.map(drop) }.await)
}

impl S3Location {
    /// Parses a URL such as `s3://bucket/folder`. Returns `None` for a local path.
    ///
    /// The credentials, region and endpoint are read from the standard AWS environment variables.
    pub(super) fn parse(url: &Path) -> Result<Option<Self>, ExitError> {
        Self::with_retries(url, RetryConfig::default())
    }

    fn with_retries(url: &Path, retries: RetryConfig) -> Result<Option<Self>, ExitError> {
        Self::check_scheme(url)?;
        let Some(url) = url.to_str().filter(|_| Self::is_s3_url(url)) else {
            return Ok(None);
        };
        let location = url[SCHEME.len()..].trim_matches('/');
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        let client = EgressClient::new(Dependency::S3, EgressPolicy::allow_all());
        let store = AmazonS3Builder::from_env().with_bucket_name(bucket).with_retry(retries);
        let store = store.with_http_connector(EgressConnector(client));
        let store = store.build().with_context(|| format!("cannot use {url}"));
        let store = Arc::new(store.or_exit(ExitReason::Configuration)?);
        let prefix =
            Key::parse(prefix).context(url.to_owned()).or_exit(ExitReason::Configuration)?;
        let url = url.trim_end_matches('/').to_owned();
        Ok(Some(Self { store, url, prefix }))
    }

    /// Fails if `url` starts with `NAME:/` or `s3:` but not with `s3://`, so that it is no path.
    pub(super) fn check_scheme(url: &Path) -> Result<(), ExitError> {
        let text = url.to_string_lossy();
        match text.split_once('/') {
            Some((name, _))
                if (name.ends_with(':') || name.starts_with("s3:")) && !Self::is_s3_url(url) =>
            {
                Err(exit_error!(Configuration, "`{name}/` is not supported: use s3:// or a path"))
            }
            _ => Ok(()),
        }
    }

    /// Returns `true` if `url` starts with `s3://`.
    pub(super) fn is_s3_url(url: &Path) -> bool {
        url.to_str().is_some_and(|url| url.starts_with(SCHEME))
    }

    /// Returns the S3 location of the subdirectory `part` inside this location.
    pub(super) fn join(&self, part: &str) -> Self {
        let url = format!("{}/{part}", self.url);
        Self { store: Arc::clone(&self.store), url, prefix: self.prefix.clone().join(part) }
    }

    /// Lists the names of the subdirectories (key prefixes) directly under this S3 location.
    pub(super) async fn list_children(&self) -> Result<Vec<String>, ExitError> {
        let listing =
            map_store_error(&self.url, self.store.list_with_delimiter(Some(&self.prefix)).await)?;
        let names = listing.common_prefixes.iter().filter_map(|prefix| prefix.filename());
        Ok(names.map(str::to_owned).collect())
    }

    /// Returns `true` if this S3 location contains `manifest.json`, which means that it holds a
    /// complete backup.
    pub(super) async fn has_manifest(&self) -> Result<bool, ExitError> {
        match self.store.head(&self.prefix.clone().join(MANIFEST_FILE)).await {
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            result => map_store_error(&self.url, result).map(|_| true),
        }
    }

    /// Reads the small object `name` in this location. Returns `None` if it does not exist.
    pub(super) async fn read(&self, name: &str) -> Result<Option<Vec<u8>>, ExitError> {
        let object = match self.store.get(&self.prefix.clone().join(name)).await {
            Err(object_store::Error::NotFound { .. }) => return Ok(None),
            result => map_store_error(&self.url, result)?,
        };
        map_store_error(&self.url, object.bytes().await).map(|bytes| Some(bytes.into()))
    }

    /// Deletes all objects under this location. The manifest and the keys are deleted first, so that
    /// a partly deleted backup is neither complete nor readable. `instance-id` is deleted last, so
    /// that a later run can finish the deletion.
    pub(super) async fn remove(&self) -> Result<(), ExitError> {
        let mut objects = self.list_objects().await?;
        objects.sort_by_key(|object| match object.location.filename() {
            Some(MANIFEST_FILE) => 0,
            Some(KEYS_FILE) => 1,
            Some(OWNER_FILE) => 3,
            _ => 2,
        });
        for object in objects {
            map_store_error(&self.url, self.store.delete(&object.location).await)?;
        }
        Ok(())
    }

    async fn list_objects(&self) -> Result<Vec<ObjectMeta>, ExitError> {
        map_store_error(&self.url, self.store.list(Some(&self.prefix)).try_collect().await)
    }

    /// Uploads the backup in `dir` to this S3 location. `instance-id` is uploaded first, and
    /// `manifest.json` last, because it marks the backup as complete.
    pub(super) async fn upload(&self, dir: &Path) -> Result<(), ExitError> {
        let files = data_dir::list_recursive(dir).or_exit(ExitReason::DataDirectory)?;
        let mut files: Vec<_> = files.into_iter().collect();
        files.sort_by_key(|(path, _)| (path.ends_with(MANIFEST_FILE), !path.ends_with(OWNER_FILE)));
        let other_files = files.len().saturating_sub(1);
        let bar = transfer_progress_bar(files.iter().map(|(_, bytes)| bytes).sum());
        for (path, bytes) in files {
            // Another backup deletes this one if the upload takes too long, or if a clock is wrong.
            if path.ends_with(MANIFEST_FILE) && self.list_objects().await?.len() < other_files {
                return Err(exit_error!(
                    Remote,
                    "objects in {self} were deleted during the upload"
                ));
            }
            let key = path
                .iter()
                .fold(self.prefix.clone(), |key, part| key.join(part.to_string_lossy().as_ref()));
            self.upload_file(&dir.join(&path), &key).await?;
            bar.inc(bytes);
        }
        bar.finish_and_clear();
        Ok(())
    }

    /// Uploads one file, in several parts if it is large.
    ///
    /// The `BufWriter` of `object_store` is unsuitable. If it cannot abort a failed upload, it
    /// reports that error instead of the cause, such as a full bucket.
    async fn upload_file(&self, path: &Path, key: &Key) -> Result<(), ExitError> {
        let cannot_read = fs_util::cannot_read(path);
        let file = fs::File::open(path).with_context(cannot_read);
        let file = file.or_exit(ExitReason::DataDirectory)?;
        let read_part = || {
            let mut part = Vec::new();
            let result = (&file).take(UPLOAD_PART_BYTES as u64).read_to_end(&mut part);
            result.map(|_| part).with_context(cannot_read).or_exit(ExitReason::DataDirectory)
        };
        let mut part = read_part()?;
        if part.len() < UPLOAD_PART_BYTES {
            return map_store_error(&self.url, self.store.put(key, part.into()).await).map(drop);
        }
        let mut upload = map_store_error(&self.url, self.store.put_multipart(key).await)?;
        let result = async {
            while !part.is_empty() {
                map_store_error(&self.url, upload.put_part(part.into()).await)?;
                part = read_part()?;
            }
            map_store_error(&self.url, upload.complete().await).map(drop)
        };
        let result = result.await;
        if result.is_err() {
            // Otherwise S3 would keep the parts that were already uploaded, and charge for them.
            let _ = upload.abort().await;
        }
        result
    }

    /// Downloads the backup from this S3 location into the local directory `dir`.
    pub(super) async fn download(&self, dir: &Path) -> Result<(), ExitError> {
        let objects = self.list_objects().await?;
        let bar = transfer_progress_bar(objects.iter().map(|object| object.size).sum());
        for object in &objects {
            // Some S3 tools create an empty object for each folder.
            let is_inside =
                |it: &ObjectMeta| it != object && it.location.prefix_matches(&object.location);
            if object.size == 0 && objects.iter().any(is_inside) {
                continue;
            }
            let parts = object.location.prefix_match(&self.prefix).into_iter().flatten();
            let path: PathBuf = parts.fold(dir.to_owned(), |path, part| path.join(part.as_ref()));
            let write_error = |error| cannot_write(path.display(), error);
            fs::create_dir_all(path.parent().unwrap_or(dir)).map_err(write_error)?;
            let mut file = fs::File::create(&path).map_err(write_error)?;
            for offset in (0..object.size).step_by(DOWNLOAD_CHUNK_BYTES as usize) {
                let range = offset..(offset + DOWNLOAD_CHUNK_BYTES).min(object.size);
                let part = self.store.get_range(&object.location, range).await;
                let part = map_store_error(&self.url, part)?;
                file.write_all(&part).map_err(write_error)?;
                bar.inc(part.len() as u64);
            }
        }
        bar.finish_and_clear();
        Ok(())
    }
}

fn transfer_progress_bar(bytes: u64) -> ProgressBar {
    let template = format!("{{spinner}} {{bar:30}} {{bytes}} of {}", HumanBytes(bytes));
    console::progress_bar(&template, bytes)
}

/// An adapter that sends the HTTP requests of `object_store` through [`EgressClient`].
#[derive(Debug)]
struct EgressConnector(EgressClient);

impl HttpConnector for EgressConnector {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Self(self.0.clone())))
    }
}

#[async_trait]
impl HttpService for EgressConnector {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let body = Full::new(body.collect().await?.to_bytes());
        let response = self.0.send(http::Request::from_parts(head, body), REQUEST_LIMITS).await;
        let response = response.map_err(|error| {
            let kind = match &error {
                RequestError::Timeout => HttpErrorKind::Timeout,
                // Errors of this kind are not retried.
                RequestError::Certificate(_) => HttpErrorKind::Unknown,
                // Report every other error as an interrupted request, because the S3 server may
                // have processed the request.
                _ => HttpErrorKind::Interrupted,
            };
            HttpError::new(kind, error)
        })?;
        Ok(response.map(Into::into))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn download_skips_folder_objects() {
        let store = Arc::new(object_store::memory::InMemory::new());
        for (key, content) in [("b/dir/", ""), ("b/dir/file", "data"), ("b/empty", "")] {
            store.put(&key.into(), content.into()).await.unwrap();
        }
        let location = S3Location { store, url: "s3://bucket/b".into(), prefix: "b".into() };
        let dir = tempfile::tempdir().unwrap();
        location.download(dir.path()).await.unwrap();
        let read = |name| fs::read_to_string(dir.path().join(name)).unwrap();
        assert_eq!([read("dir/file"), read("empty")], ["data", ""]);
    }

    #[test]
    fn other_url_schemes_are_not_local_paths() {
        for url in ["S3://bucket/x", "s3:/bucket", "s3:bucket/x", "gs://bucket", "https://host/x"] {
            assert!(S3Location::parse(Path::new(url)).is_err(), "{url}");
        }
        for path in ["backups", "/srv/a:/b", "./s3:/x"] {
            assert!(matches!(S3Location::parse(Path::new(path)), Ok(None)), "{path}");
        }
    }
}
