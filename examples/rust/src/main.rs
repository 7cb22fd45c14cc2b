use std::io::{BufRead, BufReader, Result, Write};
use std::net::TcpListener;

fn main() -> Result<()> {
    let port = std::env::var("PORT").expect("PORT is set by the platform");
    for stream in TcpListener::bind(format!("0.0.0.0:{port}"))?.incoming() {
        let mut stream = stream?;
        let _request = BufReader::new(&stream).lines().take_while(|line| matches!(line, Ok(text) if !text.is_empty())).count();
        let text = format!("Hello from Flynn on port {port}\n");
        // A client may leave without reading, as a health check does. That must not end the server.
        let _ = write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{text}", text.len());
    }
    Ok(())
}
