//! The clients of an S3 bucket.

#[cfg(test)]
mod fake;
#[cfg(test)]
mod faults;
mod retry;
mod strays;

use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, S3ConditionalPut};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{ClientConfigKey, ClientOptions, HeaderValue, ObjectMeta};

use retry::RetryingClient;
pub(crate) use retry::{RETRY_TIME, SignAgain};
use strays::WithoutStrays;

/// The variable that chooses the checksum of uploads, or turns it off with `disabled`.
const CHECKSUM: &str = "AWS_CHECKSUM_ALGORITHM";

/// An S3 bucket. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Bucket {
    pub(crate) store: Arc<AmazonS3>,
    /// Its uploads fail with `Precondition` instead of replacing an object.
    pub(crate) create_only: Arc<AmazonS3>,
}

impl Bucket {
    /// Reads the settings from the environment. Sends no request.
    pub(crate) fn new(name: &str) -> Result<Bucket, Box<dyn Error>> {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        Bucket::connect(name, variables.collect(), Arc::new(ReqwestConnector::default()))
    }

    fn connect(
        name: &str,
        variables: HashMap<String, String>,
        network: Arc<dyn HttpConnector>,
    ) -> Result<Bucket, Box<dyn Error>> {
        let builder = configure(variables).with_bucket_name(name);
        let setting = |key| builder.get_config_value(&key).unwrap_or_default();
        if setting(AmazonS3ConfigKey::Endpoint).starts_with("http://")
            && ["", "false"].contains(&&*setting(AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp)))
        {
            return Err("AWS_ENDPOINT has no TLS. Next: use https://, or set AWS_ALLOW_HTTP=true".into());
        }
        let timeout = setting(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout));
        let connector = Connector {
            network,
            timeout: humantime::parse_duration(&timeout).map_err(|error| format!("AWS_TIMEOUT: {error}"))?,
            has_worked: Arc::default(),
        };
        let store = Arc::new(builder.clone().with_http_connector(connector.clone()).build()?);
        let create_only =
            if setting(AmazonS3ConfigKey::ConditionalPut) == S3ConditionalPut::Disabled.to_string() {
                store.clone()
            } else {
                // With credentials of its own, the client would also send the condition to their source.
                let builder = builder.with_credentials(store.credentials().clone());
                Arc::new(
                    builder
                        .with_http_connector(CreateOnlyConnector(connector))
                        .build()?,
                )
            };
        Ok(Bucket { store, create_only })
    }

    /// Looks for an object in the listing, which needs no permission to read it.
    pub(crate) async fn find_listed(&self, path: &Path) -> object_store::Result<Option<ObjectMeta>> {
        // An object sorts first among those that start with its name.
        let options = PaginatedListOptions {
            max_keys: Some(1),
            ..PaginatedListOptions::default()
        };
        let page = self.store.list_paginated(Some(path.as_ref()), options).await?;
        let mut objects = page.result.objects.into_iter();
        Ok(objects.find(|meta| meta.location == *path))
    }
}

/// Like `AmazonS3Builder::from_env`, but with defaults that suit more buckets.
fn configure(mut variables: HashMap<String, String>) -> AmazonS3Builder {
    // Object Lock refuses uploads without a checksum. This one costs nothing, because the signature needs it.
    let checksum = variables
        .entry(CHECKSUM.to_owned())
        .or_insert("sha256".to_owned());
    if checksum == "disabled" {
        variables.remove(CHECKSUM);
    }
    // Some stores lack bulk deletes, and files are deleted one at a time anyway.
    let mut builder = AmazonS3Builder::new().with_disable_bulk_delete(true);
    for (name, value) in variables {
        if name.starts_with("AWS_")
            && let Ok(key) = name.to_ascii_lowercase().parse()
        {
            builder = builder.with_config(key, value);
        }
    }
    builder
}

/// Creates the HTTP clients of a bucket. See [`RetryingClient`] for the fields.
#[derive(Clone, Debug)]
struct Connector {
    network: Arc<dyn HttpConnector>,
    timeout: Duration,
    has_worked: Arc<AtomicBool>,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let retrying = HttpClient::new(RetryingClient {
            inner: self.network.connect(&options.clone().with_timeout_disabled())?,
            timeout: self.timeout,
            has_worked: self.has_worked.clone(),
            part_silence_ms: AtomicU64::new(0),
        });
        Ok(HttpClient::new(WithoutStrays(retrying)))
    }
}

#[derive(Debug)]
struct CreateOnlyConnector(Connector);

impl HttpConnector for CreateOnlyConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = self.0.connect(options)?;
        Ok(HttpClient::new(CreateOnlyClient(client)))
    }
}

/// Adds S3's condition "no such object" to each request that creates one. `object_store` offers it for a
/// single put, but not for a multipart upload.
#[derive(Debug)]
struct CreateOnlyClient(HttpClient);

#[async_trait::async_trait]
impl HttpService for CreateOnlyClient {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_multipart = request.uri().query().unwrap_or_default().contains("uploadId=");
        // PutObject and CompleteMultipartUpload.
        if matches!(
            (request.method().as_str(), is_multipart),
            ("PUT", false) | ("POST", true)
        ) {
            let any = HeaderValue::from_static("*");
            request.headers_mut().insert("if-none-match", any);
        }
        self.0.execute(request).await
    }
}

#[cfg(test)]
mod tests {
    use object_store::{Error, ObjectStoreExt};

    use super::*;

    /// A bucket in which every object exists. As in S3, only a put and the end of an upload take a condition.
    #[derive(Debug)]
    struct FullBucket;

    #[async_trait::async_trait]
    impl HttpService for FullBucket {
        async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
            let query = request.uri().query().unwrap_or_default();
            let status = match request.headers().get("if-none-match") {
                None => 200,
                Some(_) if query.contains("partNumber") || query.starts_with("uploads") => 501,
                Some(_) => 412,
            };
            let body = "<Result><UploadId>1</UploadId><ETag>1</ETag></Result>";
            let mut response = HttpResponse::new(body.to_owned().into());
            *response.status_mut() = status.try_into().unwrap();
            let headers = response.headers_mut();
            headers.insert("etag", HeaderValue::from_static("1"));
            Ok(response)
        }
    }

    impl HttpConnector for FullBucket {
        fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
            Ok(HttpClient::new(CreateOnlyClient(HttpClient::new(FullBucket))))
        }
    }

    #[tokio::test]
    async fn neither_a_put_nor_a_multipart_upload_replaces_an_object() {
        let store = AmazonS3Builder::new()
            .with_bucket_name("bucket")
            .with_endpoint("https://127.0.0.1:1")
            .with_access_key_id("dummy")
            .with_secret_access_key("dummy")
            .with_http_connector(FullBucket)
            .build()
            .unwrap();
        let path = Path::from("backup.nzb");
        let put = store.put(&path, "new".into()).await;
        assert!(matches!(put, Err(Error::Precondition { .. })), "{put:?}");
        let mut upload = store.put_multipart(&path).await.unwrap();
        upload.put_part("new".into()).await.unwrap();
        let end = upload.complete().await;
        assert!(matches!(end, Err(Error::Precondition { .. })), "{end:?}");
    }
}
