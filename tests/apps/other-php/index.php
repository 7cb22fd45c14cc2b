<?php
require 'vendor/autoload.php';
echo $missing; // triggers a warning that must appear only in the log
echo 'piped on ' . getenv('DYNO') |> mb_strtoupper(...);
