//! A web server that answers one client at a time.
const wasi = @import("std").os.wasi;

// In a Coracle pod, the descriptor 100000 + PORT listens at that port.
const listener = 100000 + 8080;

fn write(fd: wasi.fd_t, text: []const u8) void {
    var written: usize = 0;
    _ = wasi.fd_write(fd, &.{.{ .base = text.ptr, .len = text.len }}, 1, &written);
}

pub fn main() u8 {
    write(1, "starting\n");
    var client: wasi.fd_t = undefined;
    while (wasi.sock_accept(listener, .{}, &client) == .SUCCESS) {
        defer _ = wasi.fd_close(client);
        var request: [8192]u8 = undefined;
        var read: usize = 0;
        _ = wasi.fd_read(client, &.{.{ .base = &request, .len = request.len }}, 1, &read);
        if (read > 0) write(client, "HTTP/1.0 200 OK\r\n\r\nHello from zig\n");
    }
    return 1;
}
