//! Backups to a mock of S3 that has one fault.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Output;
use std::sync::{Arc, Mutex};

use zmesh_testkit::processes::Processes;

use super::{RARELY, backup_now, fails, has_backup, succeeds};

const HEADERS: &str =
    "ETag: \"1\"\r\nLast-Modified: Tue, 01 Jan 2030 00:00:00 GMT\r\nConnection: close";

#[derive(Default)]
struct Bucket {
    files: BTreeMap<String, Vec<u8>>,
    uploads: BTreeMap<String, Vec<u8>>,
    /// The files that cannot be read, as in Glacier.
    archived: Vec<String>,
    loses_completions: bool,
    refuses_checksums: bool,
    hangs_once: bool,
    hung: Vec<TcpStream>,
}

/// A status, further headers and a body.
type Reply = (u16, String, Vec<u8>);

fn error(status: u16, code: &str) -> Reply {
    (status, String::new(), format!("<Error><Code>{code}</Code></Error>").into())
}

impl Bucket {
    fn serve(&mut self, mut stream: TcpStream) -> std::io::Result<()> {
        if std::mem::take(&mut self.hangs_once) {
            self.hung.push(stream);
            return Ok(());
        }
        let mut input = BufReader::new(&stream);
        let mut head = String::new();
        while input.read_line(&mut head)? > 2 {}
        let header = |name| head.lines().find_map(|line| line.strip_prefix(name));
        let mut body = vec![0; header("content-length: ").map_or(0, |it| it.parse().unwrap())];
        input.read_exact(&mut body)?;
        let reply = if self.refuses_checksums && head.contains("x-amz-checksum") {
            Some(error(501, "NotImplemented"))
        } else {
            self.answer(&head, header("range: bytes="), body)
        };
        let Some((status, headers, body)) = reply else { return Ok(()) };
        let length = body.len();
        write!(
            stream,
            "HTTP/1.1 {status} -\r\n{HEADERS}{headers}\r\nContent-Length: {length}\r\n\r\n"
        )?;
        stream.write_all(&body)
    }

    fn answer(&mut self, head: &str, range: Option<&str>, body: Vec<u8>) -> Option<Reply> {
        let mut words = head.split(' ');
        let method = words.next()?;
        let target = words.next()?;
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let file = path.rsplit('/').next()?.to_owned();
        let mut text = String::new();
        match method {
            "GET" if query.contains("list-type") => text = self.list(),
            "GET" => return Some(self.read(&file, range)),
            "POST" if query.contains("uploads") => text = "<R><UploadId>1</UploadId></R>".into(),
            "POST" => {
                let Some(dump) = self.uploads.remove(&file) else {
                    return Some(error(404, "NoSuchUpload"));
                };
                self.files.insert(file, dump);
                if self.loses_completions {
                    return None;
                }
                text = "<R><ETag>1</ETag></R>".into();
            }
            "PUT" if query.contains("partNumber") => {
                self.uploads.entry(file).or_default().extend(body)
            }
            "PUT" => drop(self.files.insert(file, body)),
            _ => drop(self.files.remove(&file)),
        }
        Some((200, String::new(), text.into()))
    }

    fn list(&self) -> String {
        let mut text = "<ListBucketResult>".to_owned();
        for (name, content) in &self.files {
            text += &format!(
                "<Contents><Key>{name}</Key><Size>{}</Size>\
                 <LastModified>2030-01-01T00:00:00Z</LastModified></Contents>",
                content.len()
            );
        }
        text + "</ListBucketResult>"
    }

    fn read(&self, file: &String, range: Option<&str>) -> Reply {
        let Some(content) = self.files.get(file) else { return error(404, "NoSuchKey") };
        if self.archived.contains(file) {
            return error(403, "InvalidObjectState");
        }
        let Some(range) = range else { return (200, String::new(), content.clone()) };
        let (first, last) = range.split_once('-').unwrap();
        let part = content[first.parse().unwrap()..=last.parse().unwrap()].to_vec();
        (206, format!("\r\nContent-Range: bytes {range}/{}", content.len()), part)
    }
}

struct Mock {
    bucket: Arc<Mutex<Bucket>>,
    endpoint: String,
    /// A proxy that never responds.
    proxy: TcpListener,
}

impl Mock {
    fn start(bucket: Bucket) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let bucket = Arc::new(Mutex::new(bucket));
        let shared = Arc::clone(&bucket);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // A client may give up.
                let _closed = shared.lock().unwrap().serve(stream);
            }
        });
        Self { bucket, endpoint, proxy: TcpListener::bind("127.0.0.1:0").unwrap() }
    }

    fn variables(&self) -> [(&'static str, std::ffi::OsString); 4] {
        [
            ("AWS_ENDPOINT_URL_S3", self.endpoint.as_str()),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "key"),
        ]
        .map(|(name, value)| (name, value.into()))
    }

    async fn member(&self) -> Processes {
        let flags =
            ["--backup-target=s3://bucket", "--http=127.0.0.1:0", "--backup-keep=2", RARELY];
        let mut cluster = Processes::describe(1, &flags);
        cluster.set_environment(0, self.variables());
        cluster.spawn(0).await;
        cluster
    }

    async fn zmesh(&self, args: &[&str]) -> Output {
        let mut command = zmesh_testkit::async_command(zmesh_testkit::binary());
        command.envs(self.variables()).args(args).output().await.unwrap()
    }
}

#[tokio::test]
async fn unreadable_backup_blocks_no_other_and_displaces_none() {
    let mock = Mock::start(Bucket::default());
    let cluster = mock.member().await;
    has_backup(&cluster, 0).await;
    succeeds(&cluster, &["kv", "set", "colour", "green"]).await;
    let oldest = backup_now(&cluster).await;
    let archived = backup_now(&cluster).await;
    mock.bucket.lock().unwrap().archived.push(format!("{archived}.json"));
    let address = cluster.address(0).to_string();
    let restore = ["restore", "s3://bucket", "--prefix=c", "--connect", &address];
    let refused = mock.zmesh(&restore).await;
    assert!(!refused.status.success(), "an older backup was taken for the newest");
    assert!(String::from_utf8_lossy(&refused.stderr).contains(&archived), "{refused:?}");

    let newest = backup_now(&cluster).await;
    let listed = mock.zmesh(&["backup", "list", "s3://bucket"]).await;
    let names = String::from_utf8_lossy(&listed.stdout);
    assert!(names.contains(&oldest) && names.contains(&newest), "{listed:?}");
    assert!(String::from_utf8_lossy(&listed.stderr).contains(&archived), "{listed:?}");
    let restored = mock.zmesh(&restore).await;
    assert!(String::from_utf8_lossy(&restored.stdout).contains(&newest), "{restored:?}");
}

#[tokio::test]
async fn hung_request_is_repeated() {
    let mock = Mock::start(Bucket { hangs_once: true, ..Bucket::default() });
    let listed = mock.zmesh(&["backup", "list", "s3://bucket", "--timeout=8s"]).await;
    assert!(listed.status.success(), "{listed:?}");
}

#[tokio::test]
async fn lost_reply_to_the_completion_of_an_upload_fails_no_backup() {
    let mock = Mock::start(Bucket { loses_completions: true, ..Bucket::default() });
    backup_now(&mock.member().await).await;
}

#[tokio::test]
async fn refusal_of_checksums_names_the_variable_that_turns_them_off() {
    let mock = Mock::start(Bucket { refuses_checksums: true, ..Bucket::default() });
    let error = fails(&mock.member().await, &["backup", "now"], 1).await;
    assert!(error.contains("AWS_CHECKSUM_ALGORITHM=none"), "{error}");
}

#[tokio::test]
async fn loopback_is_not_proxied() {
    let mock = Mock::start(Bucket::default());
    let mut command = zmesh_testkit::async_command(zmesh_testkit::binary());
    command.envs(mock.variables()).env_remove("NO_PROXY").env_remove("no_proxy");
    command.env("ALL_PROXY", format!("http://{}", mock.proxy.local_addr().unwrap()));
    let listed = command.args(["backup", "list", "s3://bucket"]).output().await.unwrap();
    assert!(listed.status.success(), "{listed:?}");
}
