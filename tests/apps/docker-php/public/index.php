<?php
session_start();
echo "Rewritten from ", htmlspecialchars($_SERVER["REQUEST_URI"]);
