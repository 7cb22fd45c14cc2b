<?php
// This script handles every path that does not match a file.
header("Content-Type: text/plain");
echo "Hello from Flynn on port {$_SERVER["SERVER_PORT"]}\n";
