<?php
// Work that lasts until the test ends it. See tests/e2e/test_stopping.py.
if ($_SERVER["REQUEST_URI"] == "/work") {
    $socket = fsockopen(getenv("TEST_HOST"), getenv("TEST_PORT"));
    stream_set_timeout($socket, 3600);
    fwrite($socket, getenv("FLYNN_PROCESS_TYPE") . "\n");
    fread($socket, 1);
    fwrite($socket, "finished\n");
}
echo "ok";
