//! The clients of an S3 bucket.

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, S3ConditionalPut};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{BackoffConfig, ClientConfigKey, ClientOptions, HeaderValue, ObjectMeta, RetryConfig};

/// How long each request is retried.
const RETRY_TIME: Duration = Duration::from_secs(20);
/// The longest pause between two attempts of a request.
pub(crate) const RETRY_PAUSE_MAX: Duration = Duration::from_secs(2);

/// An S3 bucket. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Bucket {
    pub(crate) store: Arc<AmazonS3>,
    /// Its uploads fail with `Precondition` instead of replacing an object.
    pub(crate) create_only: Arc<AmazonS3>,
}

impl Bucket {
    /// Reads the settings from the environment. Sends no request.
    pub(crate) fn new(name: &str) -> Result<Bucket, Box<dyn std::error::Error>> {
        let retry = RetryConfig {
            backoff: BackoffConfig {
                max_backoff: RETRY_PAUSE_MAX,
                ..BackoffConfig::default()
            },
            max_retries: 100,
            retry_timeout: RETRY_TIME,
        };
        let builder = AmazonS3Builder::from_env()
            .with_bucket_name(name)
            .with_retry(retry);
        let setting = |key| builder.get_config_value(&key).unwrap_or_default();
        if setting(AmazonS3ConfigKey::Endpoint).starts_with("http://")
            && ["", "false"].contains(&&*setting(AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp)))
        {
            return Err("AWS_ENDPOINT has no TLS. Next: use https://, or set AWS_ALLOW_HTTP=true".into());
        }
        let store = Arc::new(builder.clone().build()?);
        let create_only =
            if setting(AmazonS3ConfigKey::ConditionalPut) == S3ConditionalPut::Disabled.to_string() {
                store.clone()
            } else {
                // With credentials of its own, the client would also send the condition to their source.
                let builder = builder.with_credentials(store.credentials().clone());
                Arc::new(builder.with_http_connector(CreateOnlyConnector).build()?)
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

#[derive(Debug)]
struct CreateOnlyConnector;

impl HttpConnector for CreateOnlyConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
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
