#![allow(clippy::unwrap_used)]

use super::*;

/// The origin that `--cors` names in the last column.
const NAMED: &str = "https://app.example:443";

/// The sender, the connection, the API, `Host`, `Origin` and `Sec-Fetch-Site`; then the result by default,
/// with `--cors='*'`, and with [`NAMED`]. `-` is a missing header. `remote` is a connection without TLS from
/// another machine, and `login` the same to a cluster with authentication.
const TABLE: &str = "
    program  loopback v3      any.example:2379       -                            -            ok     ok     ok
    program  cert     v3      any.example:2379       -                            -            ok     ok     ok
    program  loopback v3      any.example:2379       http://any.example:2379      -            ok     ok     ok
    program  cert     v3      any.example:2379       https://ANY.example:2379     -            ok     ok     ok
    program  cert     v3      any.example:2379       http://any.example:2379      -            ok     ok     ok
    program  loopback v3      any.example:2379       ws://any.example:2379        -            ok     ok     ok
    program  loopback v3      localhost:2379         http://localhost             -            ok     ok     ok
    program  loopback v3      [::1]:2379             http://[::1]                 -            ok     ok     ok
    program  remote   v3      10.0.0.1:2379          http://localhost/            -            ok     ok     ok
    program  remote   v3      10.0.0.1:2379          http://localhost             -            ok     ok     ok
    program  loopback v3      proxy.example          http://proxy.example:8081    -            ok     ok     ok
    program  proxy    v3      127.0.0.1:2379         http://proxy.example:8081    -            ok     ok     ok
    program  loopback v3      localhost:2379         http://localhost:3000        -            origin ok     origin
    program  loopback v3      localhost:2379         null                         -            origin ok     origin
    program  loopback v3      localhost:2379         file://                      -            origin ok     origin
    program  cert     v3      localhost:2379         https://other.example        -            origin origin origin

    browser  loopback v3      127.0.0.1:2379         https://other.example        cross-site   origin ok     origin
    browser  loopback v3      127.0.0.1:2379         https://other.example        -            origin ok     origin
    browser  loopback v3      127.0.0.1:2379         null                         cross-site   null   ok     null
    browser  loopback v3      127.0.0.1:2379         -                            cross-site   origin origin origin
    browser  loopback v3      localhost:2379         http://localhost:3000        same-site    origin ok     origin
    browser  loopback v3      localhost:2379         http://localhost             -            origin ok     origin
    browser  remote   v3      10.0.0.1:2379          http://other.example         -            origin ok     origin
    browser  tls      v3      m1.example:2379        http://m1.example:2379       -            origin ok     origin
    browser  cert     v3      m1.example:2379        https://other.example        cross-site   origin origin origin
    browser  cert     v3      m1.example:2379        https://other.example        -            origin origin origin
    browser  cert     console m1.example:2379        https://other.example        cross-site   origin origin origin
    browser  proxy    v3      m1.example:2379        https://other.example        cross-site   origin ok     origin

    browser  loopback v3      127.0.0.1:2379         https://app.example          cross-site   origin ok     ok
    browser  cert     v3      m1.example:2379        https://app.example          -            origin origin ok
    browser  loopback v3      127.0.0.1:2379         http://app.example           cross-site   origin ok     origin
    browser  loopback v3      127.0.0.1:2379         https://app.example:8443     cross-site   origin ok     origin

    browser  loopback console 127.0.0.1:2379         http://127.0.0.1:2379        same-origin  ok     ok     ok
    browser  cert     console any.example:2379       https://any.example:2379     same-origin  ok     ok     ok
    browser  login    console any.example:2379       http://any.example:2379      -            ok     ok     ok
    browser  loopback console m1.example:2379        http://m1.example:2379       -            ok     ok     ok
    browser  loopback console alias.example:2379     http://alias.example:2379    -            ok     ok     ok
    browser  loopback console laptop:2379            http://laptop:2379           -            ok     ok     ok
    browser  loopback console a.localhost:2379       http://a.localhost:2379      same-origin  ok     ok     ok
    browser  loopback console [::1]:2379             http://[::1]:2379            same-origin  ok     ok     ok

    browser  loopback console 127.0.0.1:2379         http://proxy.example         -            ok     ok     ok
    browser  loopback console 127.0.0.1:2379         https://proxy.example        same-origin  ok     ok     ok
    browser  loopback console proxy.example          http://proxy.example         -            ok     ok     ok
    browser  loopback console proxy.example:8080     http://proxy.example:8080    -            ok     ok     ok
    browser  loopback v3      127.0.0.1:2379         https://proxy.example        same-origin  ok     ok     ok
    browser  loopback v3      proxy.example          https://proxy.example        -            ok     ok     ok

    browser  proxy    v3      proxy.example          https://proxy.example:8443   -            port   ok     port
    browser  loopback v3      proxy.example          http://proxy.example:8080    -            port   ok     port
    browser  loopback v3      proxy.example          https://proxy.example:8443   same-site    origin ok     origin

    browser  loopback v3      rebound.example:2379   http://rebound.example:2379  -            name   ok     name
    browser  loopback v3      rebound.example:12379  http://rebound.example:12379 -            name   ok     name
    browser  remote   v3      rebound.example:2379   http://rebound.example:2379  -            name   ok     name
    browser  remote   console rebound.example:2379   http://rebound.example:2379  -            name   ok     name
    browser  loopback console rebound.example:2379   http://rebound.example:2379  -            name   ok     name
";

#[test]
fn only_programs_own_pages_and_admitted_pages_use_the_api() {
    for row in TABLE.lines().filter(|row| !row.trim().is_empty()) {
        let [sender, connection, api, host, origin, site, expected @ ..]: [&str; 9] =
            row.split_whitespace().collect::<Vec<_>>().try_into().unwrap();
        let address = if connection == "loopback" { [127, 0, 0, 1] } else { [10, 0, 0, 7] };
        let client = Client {
            remote: Some((address, 50_000).into()),
            is_secure: matches!(connection, "tls" | "cert" | "proxy"),
            is_downgraded: false,
            common_name: matches!(connection, "cert" | "proxy").then(String::new),
            connection: admission::Connection::new(String::new()),
            context: None,
        };
        let via = if connection == "proxy" { "1.1 proxy" } else { "-" };
        let signs: &[_] = match sender {
            "browser" => &[("user-agent", "Mozilla/5.0"), ("accept-language", "en")],
            _ => &[("user-agent", "-"), ("user-agent", "Go-http-client/1.1")],
        };
        for (cors, expected) in [None, Some("*"), Some(NAMED)].into_iter().zip(expected) {
            let access = Access {
                origins: Names::new(cors.map(str::to_owned)),
                hosts: Names::new(["*", "alias.example"].map(str::to_owned)),
            };
            let origins = Origins::new(&access, &["http://m1.example:2379".to_owned()], [2379].into());
            for sign in signs {
                let prefix = if api == "console" { console::api::PREFIX } else { "/v3/" };
                let mut request = Request::post(format!("{prefix}kv/range"));
                for (name, value) in
                    [("host", host), ("origin", origin), (FETCH_SITE, site), ("via", via), *sign]
                {
                    if value != "-" {
                        request = request.header(name, value);
                    }
                }
                let request = request.body(()).unwrap();
                let result = match origins.admit(&request, &client, connection == "login") {
                    Ok(()) => "ok",
                    Err(Refusal::OtherOrigin) => "origin",
                    Err(Refusal::NullOrigin) => "null",
                    Err(Refusal::PortMissing) => "port",
                    Err(Refusal::UnknownName) => "name",
                };
                assert_eq!(result, expected, "{row}, with {cors:?} and {sign:?}");

                let mut headers = HeaderMap::new();
                origins.set_headers(&request, &client, &mut headers);
                let may_read = cors.is_some() && (result == "ok" || origin == "-");
                assert!(headers.is_empty() || may_read, "{row}, with {cors:?}: {headers:?}");
            }
        }
    }
}

#[test]
fn any_named_origin_is_admitted_but_null_not_with_a_certificate() {
    let names = ["chrome-extension://abcdef", "tauri://localhost", "https://app.example", "file://", "null"];
    for (named, origin) in names.into_iter().flat_map(|named| names.map(|origin| (named, origin))) {
        let access = Access { origins: Names::new([named.to_owned()]), ..Access::default() };
        let origins = Origins::new(&access, &[], [2379].into());
        let request = Request::post("/v3/kv/range").header(ORIGIN, origin).header(FETCH_SITE, "cross-site");
        let request = request.header("host", "m1.example:2379").body(()).unwrap();
        for has_certificate in [false, true] {
            let client = Client {
                remote: None,
                is_secure: true,
                is_downgraded: false,
                common_name: has_certificate.then(String::new),
                connection: admission::Connection::new(String::new()),
                context: None,
            };
            let expected = named == origin && !(origin == "null" && has_certificate);
            assert_eq!(origins.admit(&request, &client, false).is_ok(), expected, "{origin} with {named}");
        }
    }
}

#[test]
fn an_origin_is_logged_once_in_an_interval_and_a_flood_is_limited() {
    let start = Instant::now();
    let mut logged = LoggedOrigins::default();
    for round in 0..3 {
        let now = start + round * LOG_INTERVAL;
        assert!(logged.add("https://app.example", now));
        assert!(!logged.add("https://app.example", now + LOG_INTERVAL / 2));
        let flood = (0..1_000).filter(|number| logged.add(&format!("https://{number}.example"), now));
        assert_eq!(flood.count(), MAX_LOGGED - 1);
    }
}
